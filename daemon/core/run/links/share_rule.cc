// Keeps a machine on a slow link from delaying a gossip run. In each round replicas pull segments
// (slices of the model) from each other, so everybody would wait for the slowest link. Such a
// machine therefore takes part in only one of 2^halvings exchanges. That fraction is its *share*.
//
// The daemon calls Judge with the link rates of every few rounds (a *window*). They are compared
// with the *usual rate*, about the median of the other machines' rates. The *load* of a share is
// the time that this link needs for it, divided by the time that the usual link needs for a whole
// round. So a load above 1 means that the others wait for this machine. For example, a link with a
// quarter of the usual rate has the load 4 at the full share, and 1 after two halvings.
//
// - The share falls if even the best rounds of two windows in a row had a high load.
// - Every 16th round is a *probe*, in which a reduced share is twice as large. The share doubles
//   after enough probes in a row had a low load.
// - If it soon falls again, the next rise needs more probes.
// - With fewer than two other machines there is no usual rate, and the share is full.
//
// A round's *mean* rate covers all its transfers, so a slow peer lowers it. Its *peak* rate leaves
// out the transfers that ended last, and so shows whether this machine's own link is the slow one.
//
// share_ is what the other daemons are told. Rates are in bytes a second.
#include "daemon/core/run/links/share_rule.h"

#include <utility>

#include "absl/container/inlined_vector.h"

namespace weightmesh {
namespace {

// A full share falls above this load. The limit is high, so that ordinary jitter excludes nobody.
constexpr double kFullShareLoadMax = 2.5;
// A share that is already reduced falls further above this load.
constexpr double kReducedShareLoadMax = 1.6;
// A reduced share is chosen to have at most this load. It is well below the limit above, so that
// the share does not oscillate.
constexpr double kReducedShareLoadTarget = 1.1;
// The full share returns at or below this load. A link as fast as the usual one has a load near 1,
// so it must pass with a margin.
constexpr double kFullShareLoadTarget = 1.5;
// In the load's denominator, the usual link's time is at least kUsualTimeMin, and at least this
// part of a round's time. Shorter times are the noise of busy machines, and cost the run little.
constexpr absl::Duration kUsualTimeMin = absl::Milliseconds(25);
constexpr double kUsualPartMin = 0.02;
// Smaller rounds are not judged. Their time shows a machine's delays, and not its link's rate.
constexpr uint64_t kJudgedBytesMin = 64 << 10;
// A link is reported as too slow only if its smallest share still takes this part of a round's
// time.
constexpr double kTooSlowPart = 0.5;
// A rise has failed if the share falls again within this many rounds. The next rise then needs
// kProbesFactor times as many probes.
constexpr uint64_t kLastingRounds = 256;
constexpr uint32_t kProbesFactor = 4;
// The wait before a rise grows after each failed one, but only up to this many probes, so that a
// repaired link is noticed in the end.
constexpr uint32_t kProbesMax = 128;
// Up to this many rates are sorted without an allocation.
constexpr size_t kInlinedRates = 512;

constexpr double kMedian = 0.5;
constexpr double kMaximum = 1;

// Selects the peak or the mean rate of a round.
using RateField = double RoundRates::*;

// The given quantile of the rounds' rates, or 0 without rounds.
double QuantileRate(double quantile, const std::vector<RoundRates>& rounds, RateField field) {
  if (rounds.empty()) return 0;
  absl::InlinedVector<double, kInlinedRates> rates;
  for (const RoundRates& round : rounds) rates.push_back(round.*field);
  std::ranges::sort(rates);
  const auto place = static_cast<size_t>(quantile * static_cast<double>(rounds.size()));
  return rates[std::min(place, rounds.size() - 1)];
}

// The same for the slower of the link's two directions. A direction without measurements is
// ignored.
double SlowerDirectionRate(double quantile, const ShareWindow& window, RateField field) {
  const double received = QuantileRate(quantile, window.received, field);
  const double sent = QuantileRate(quantile, window.sent, field);
  if (received > 0 && sent > 0) return std::min(received, sent);
  return received > 0 ? received : sent;
}

// The usual rate: the one that more than half of all machines reach, even if this one does not.
// Only the other machines' measurements from the round `since` on count, by default all. Returns 0
// if fewer than two machines have reported one.
double UsualRate(const ShareWindow& window, uint64_t LinkShare::*field, Round since = kNoRound) {
  absl::InlinedVector<uint64_t, kInlinedRates> rates;
  for (const LinkShare& other : window.others) {
    if (other.*field != 0 && other.measured_from >= since) rates.push_back(other.*field);
  }
  if (rates.size() < 2) return 0;
  std::ranges::sort(rates);
  return static_cast<double>(rates[rates.size() / 2 - 1]);
}

// How long a link of `rate` needs for one round's bytes at that share. SharePeriod is 2^halvings,
// but at most the number of segments.
// round_bytes is what a round moves at the full share.
absl::Duration TimeOfShare(uint32_t halvings, double rate, const ShareWindow& window) {
  return absl::Seconds(static_cast<double>(window.round_bytes) / rate /
                       SharePeriod(halvings, window.segments));
}

// The load of that share on a link of `rate`. REQUIRES: both rates are above 0.
double LoadOfShare(uint32_t halvings, double rate, double usual_rate, const ShareWindow& window) {
  const absl::Duration usual_time = std::max(
      {TimeOfShare(0, usual_rate, window), kUsualTimeMin, kUsualPartMin * window.round_time});
  return absl::FDivDuration(TimeOfShare(halvings, rate, window), usual_time);
}

}  // namespace

void ShareRule::Judge(const ShareWindow& window) {
  const bool has_rates = !window.received.empty() || !window.sent.empty();
  if (has_rates) {
    // The other machines get these rates, and compute their usual rate from them.
    share_.peak_rate =
        static_cast<uint64_t>(SlowerDirectionRate(kMedian, window, &RoundRates::peak));
    share_.mean_rate =
        static_cast<uint64_t>(SlowerDirectionRate(kMedian, window, &RoundRates::mean));
    share_.measured_from = window.first;
  }
  // A window that began before the last change took effect says nothing about the new share.
  if (window.first < share_.from) return;
  if (window.others.size() < 2) {
    share_.is_too_slow = false;
    if (share_.halvings > 0) Change(0, window);
  } else if (has_rates) {
    const bool is_overloaded = JudgeLoad(window);
    if (!is_overloaded && share_.halvings > 0) JudgeProbes(window);
  }
}

// Lowers the share if the load was high in this window and in the one before. Returns whether it
// was high in this one. While the usual rate is unknown, the load counts as high, but the share
// stays.
bool ShareRule::JudgeLoad(const ShareWindow& window) {
  const double best = SlowerDirectionRate(kMaximum, window, &RoundRates::peak);
  const double best_before = std::exchange(best_rate_, best);  // of the previous window
  const double load_max = share_.halvings == 0 ? kFullShareLoadMax : kReducedShareLoadMax;
  const auto is_overloaded = [&](double rate, double usual_rate) {
    return LoadOfShare(share_.halvings, rate, usual_rate, window) > load_max;
  };
  const double usual_at_any_time = UsualRate(window, &LinkShare::peak_rate);
  const bool keeps_up = usual_at_any_time > 0 && !is_overloaded(best, usual_at_any_time);
  if (window.round_bytes < kJudgedBytesMin || keeps_up) {
    loaded_since_ = kNoRound;
    share_.is_too_slow = false;
    return false;
  }
  probes_passed_ = 0;
  // loaded_since_ is the first round of the present series of windows with a high load.
  if (loaded_since_ == kNoRound) {  // this is the first such window
    loaded_since_ = window.first;
    return true;
  }
  // All links may have become slow together. So the share falls only if this link is also slow
  // against what the others have measured since the high load began.
  const double usual_lately = UsualRate(window, &LinkShare::peak_rate, loaded_since_);
  const double usual = std::min(usual_at_any_time, usual_lately);
  if (usual > 0 && is_overloaded(std::max(best, best_before), usual)) Lower(window, usual);
  return true;
}

// Halves the share until its load is acceptable, or until it is the smallest possible. If it does
// not fall and still takes much of a round, the link is marked as too slow.
void ShareRule::Lower(const ShareWindow& window, double usual_rate) {
  const double rate = SlowerDirectionRate(kMedian, window, &RoundRates::mean);
  uint32_t halvings = share_.halvings;
  // A replica must exchange at least one segment in each round, which limits the halvings.
  while (halvings < kHalvingsMax && (1U << halvings) < window.segments &&
         LoadOfShare(halvings, rate, usual_rate, window) > kReducedShareLoadTarget) {
    ++halvings;
  }
  if (halvings > share_.halvings) {
    // The last change took effect in the round share_.from.
    const bool was_rise = share_.halvings < share_.halvings_before;
    const bool undoes_rise = was_rise && Value(window.first) < Value(share_.from) + kLastingRounds;
    probes_needed_ =
        undoes_rise ? std::min(kProbesFactor * probes_needed_, kProbesMax) : kProbesMin;
    Change(halvings, window);
  } else {
    const bool delays_rounds =
        TimeOfShare(halvings, rate, window) >= kTooSlowPart * window.round_time;
    if (!delays_rounds || share_.is_too_slow) return;  // there is nothing new to report
    share_.is_too_slow = true;
  }
  // Keep the rates that led to this decision, for the message to the user.
  share_.receive_rate =
      static_cast<uint64_t>(QuantileRate(kMedian, window.received, &RoundRates::mean));
  share_.send_rate = static_cast<uint64_t>(QuantileRate(kMedian, window.sent, &RoundRates::mean));
  share_.usual_rate = static_cast<uint64_t>(usual_rate);
}

// Doubles the share after enough good probe rounds in a row. A router lets a short burst pass at
// any rate, so the peak rate would mislead, and the mean rate is used. A probe carries only twice
// the share, so the share rises by one step at a time.
void ShareRule::JudgeProbes(const ShareWindow& window) {
  ShareWindow probes = window;
  for (std::vector<RoundRates>* rounds : {&probes.received, &probes.sent}) {
    std::erase_if(*rounds, [](const RoundRates& rates) { return !IsProbe(rates.round); });
  }
  const double usual = UsualRate(window, &LinkShare::mean_rate);
  if (probes.received.empty() || probes.sent.empty() || usual == 0) return;
  const uint32_t halvings = share_.halvings - 1;
  const double rate = SlowerDirectionRate(kMedian, probes, &RoundRates::mean);
  const double load_target = halvings == 0 ? kFullShareLoadTarget : kReducedShareLoadTarget;
  const bool passes = LoadOfShare(halvings, rate, usual, window) <= load_target;
  probes_passed_ = passes ? probes_passed_ + 1 : 0;
  if (probes_passed_ >= probes_needed_) Change(halvings, window);
}

// Announces a new share for a future round, so that all daemons switch in the same one.
// `halvings` holds from the round `from` on, and halvings_before until then.
void ShareRule::Change(uint32_t halvings, const ShareWindow& window) {
  share_.halvings_before = std::exchange(share_.halvings, halvings);
  share_.from = window.announced;
  loaded_since_ = kNoRound;
  probes_passed_ = 0;
}

}  // namespace weightmesh
