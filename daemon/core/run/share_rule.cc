// Adapts how often a machine on a slow link takes part in gossip exchanges, which is its *share*
// (share_rule.h). It compares the machine's link with the usual link of the others. The share is
// halved while the machine would delay the rounds, and doubled after probe rounds that its link has
// kept up with.
#include "daemon/core/run/share_rule.h"

#include <utility>

#include "absl/container/inlined_vector.h"

namespace weightmesh {
namespace {

// The *load* is the time that this link needs for its share, divided by the time that the usual
// link needs for a whole round. Full participation is reduced above the first load, and an already
// reduced one above the second. The first is higher, so that ordinary jitter excludes nobody.
constexpr double kWholeLoadMax = 2.5;
constexpr double kLoadMax = 1.6;
// A new share is chosen to have at most the first load. An equal link has a load near 1, so full
// participation returns below the second. Both are below the limits above, to prevent oscillation.
constexpr double kLoadWanted = 1.1;
constexpr double kWholeLoadWanted = 1.5;
// The usual link counts as needing at least this time, and this part of a round's time. Shorter
// times are the noise of busy machines, and cost the run little.
constexpr absl::Duration kUsualTimeMin = absl::Milliseconds(25);
constexpr double kUsualPartMin = 0.02;
// Smaller rounds are not judged. Their time shows a machine's delays, and not its link's rate.
constexpr uint64_t kJudgedBytesMin = 64 << 10;
// The smallest share is too slow only if it takes this part of a round's time.
constexpr double kTooSlowPart = 0.5;
// A rise has failed if the share falls again within this many rounds. The next rise then needs
// kProbesFactor times as many probes.
constexpr uint64_t kLastingRounds = 256;
constexpr uint32_t kProbesFactor = 4;
// The wait before a rise grows after each failed one, but only up to this many probes, so that a
// repaired link is noticed in the end.
constexpr uint32_t kProbesMax = 128;
// So many rates are sorted without an allocation.
constexpr size_t kInlinedRates = 512;

using RateField = double RoundRates::*;

// That quantile of the rounds' rates, or 0 without rounds.
double RateAt(double quantile, const std::vector<RoundRates>& rounds, RateField field) {
  if (rounds.empty()) return 0;
  absl::InlinedVector<double, kInlinedRates> rates;
  for (const RoundRates& round : rounds) rates.push_back(round.*field);
  std::ranges::sort(rates);
  const auto place = static_cast<size_t>(quantile * static_cast<double>(rounds.size()));
  return rates[std::min(place, rounds.size() - 1)];
}

// The same for the slower direction.
double SlowerRateAt(double quantile, const ShareWindow& window, RateField field) {
  const double received = RateAt(quantile, window.received, field);
  const double sent = RateAt(quantile, window.sent, field);
  return received > 0 && sent > 0 ? std::min(received, sent) : received + sent;
}

// The rate that more than half of all machines reach, even if this one does not. Only what was
// measured from `since` on counts. 0: fewer than two have told that.
double UsualRate(const ShareWindow& window, uint64_t LinkShare::*field, Round since = kNoRound) {
  absl::InlinedVector<uint64_t, kInlinedRates> rates;
  for (const LinkShare& other : window.others) {
    if (other.*field != 0 && other.measured_from >= since) rates.push_back(other.*field);
  }
  if (rates.size() < 2) return 0;
  std::ranges::sort(rates);
  return static_cast<double>(rates[rates.size() / 2 - 1]);
}

absl::Duration TimeOfShare(uint32_t halvings, double rate, const ShareWindow& window) {
  return absl::Seconds(static_cast<double>(window.round_bytes) / rate /
                       SharePeriod(halvings, window.segments));
}

// REQUIRES: both rates are above 0.
double LoadOfShare(uint32_t halvings, double rate, double usual_rate, const ShareWindow& window) {
  return absl::FDivDuration(TimeOfShare(halvings, rate, window),
                            std::max({TimeOfShare(0, usual_rate, window), kUsualTimeMin,
                                      kUsualPartMin * window.round_time}));
}

}  // namespace

void ShareRule::Judge(const ShareWindow& window) {
  const bool has_rates = !window.received.empty() || !window.sent.empty();
  if (has_rates) {
    share_.peak_rate = static_cast<uint64_t>(SlowerRateAt(0.5, window, &RoundRates::peak));
    share_.mean_rate = static_cast<uint64_t>(SlowerRateAt(0.5, window, &RoundRates::mean));
    share_.measured_from = window.first;
  }
  if (window.first < share_.from) return;
  if (window.others.size() < 2) {
    share_.is_too_slow = false;
    if (share_.halvings > 0) Change(0, window);
  } else if (has_rates && !JudgeLoad(window) && share_.halvings > 0) {
    JudgeProbes(window);
  }
}

// All links may have become slow together. So the share falls only if the others' measurements are
// as recent as this machine's.
bool ShareRule::JudgeLoad(const ShareWindow& window) {
  const double best = SlowerRateAt(1, window, &RoundRates::peak);
  const double best_before = std::exchange(best_rate_, best);
  const auto is_loaded = [&](double rate, double usual_rate) {
    return LoadOfShare(share_.halvings, rate, usual_rate, window) >
           (share_.halvings == 0 ? kWholeLoadMax : kLoadMax);
  };
  const double known = UsualRate(window, &LinkShare::peak_rate);
  if (window.round_bytes < kJudgedBytesMin || (known > 0 && !is_loaded(best, known))) {
    loaded_since_ = kNoRound;
    share_.is_too_slow = false;
    return false;
  }
  probes_passed_ = 0;
  if (loaded_since_ == kNoRound) {
    loaded_since_ = window.first;
    return true;
  }
  const double usual = std::min(known, UsualRate(window, &LinkShare::peak_rate, loaded_since_));
  if (usual > 0 && is_loaded(std::max(best, best_before), usual)) Lower(window, usual);
  return true;
}

// Halves the share until its load is acceptable. If it cannot get smaller, the link may be too
// slow.
void ShareRule::Lower(const ShareWindow& window, double usual_rate) {
  const double rate = SlowerRateAt(0.5, window, &RoundRates::mean);
  uint32_t halvings = share_.halvings;
  while (halvings < kHalvingsMax && (1U << halvings) < window.segments &&
         LoadOfShare(halvings, rate, usual_rate, window) > kLoadWanted) {
    ++halvings;
  }
  if (halvings > share_.halvings) {
    const bool undoes_rise = share_.halvings < share_.halvings_before &&
                             Value(window.first) < Value(share_.from) + kLastingRounds;
    probes_needed_ =
        undoes_rise ? std::min(kProbesFactor * probes_needed_, kProbesMax) : kProbesMin;
    Change(halvings, window);
  } else if (TimeOfShare(halvings, rate, window) < kTooSlowPart * window.round_time ||
             std::exchange(share_.is_too_slow, true)) {
    return;
  }
  share_.receive_rate = static_cast<uint64_t>(RateAt(0.5, window.received, &RoundRates::mean));
  share_.send_rate = static_cast<uint64_t>(RateAt(0.5, window.sent, &RoundRates::mean));
  share_.usual_rate = static_cast<uint64_t>(usual_rate);
}

// Doubles the share after enough good probe rounds. A router lets a short burst pass at any rate,
// so only whole rounds count, and a probe proves only the next larger share.
void ShareRule::JudgeProbes(const ShareWindow& window) {
  ShareWindow probes = window;
  for (std::vector<RoundRates>* rounds : {&probes.received, &probes.sent}) {
    std::erase_if(*rounds, [](const RoundRates& rates) { return !IsProbe(rates.round); });
  }
  const double usual = UsualRate(window, &LinkShare::mean_rate);
  if (probes.received.empty() || probes.sent.empty() || usual == 0) return;
  const uint32_t halvings = share_.halvings - 1;
  const double rate = SlowerRateAt(0.5, probes, &RoundRates::mean);
  const bool passes = LoadOfShare(halvings, rate, usual, window) <=
                      (halvings == 0 ? kWholeLoadWanted : kLoadWanted);
  probes_passed_ = passes ? probes_passed_ + 1 : 0;
  if (probes_passed_ >= probes_needed_) Change(halvings, window);
}

void ShareRule::Change(uint32_t halvings, const ShareWindow& window) {
  share_.halvings_before = std::exchange(share_.halvings, halvings);
  share_.from = window.announced;
  loaded_since_ = kNoRound;
  probes_passed_ = 0;
}

}  // namespace weightmesh
