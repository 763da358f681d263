// Computes the mean and the peak rate of this machine's link in each gossip round, from the times
// of its transfers (link_meter.h). Only time in which some transfer was under way counts.
#include "daemon/core/run/link_meter.h"

#include <algorithm>
#include <utility>

#include "absl/types/span.h"

namespace weightmesh {
namespace {

// The peak rate must cover this share of a round's bytes. A smaller part could be one lucky burst.
constexpr double kPeakPartMin = 1.0 / 3;
// Prevents a division by zero.
constexpr absl::Duration kBusyTimeMin = absl::Microseconds(1);
// A reader may ask for any round. Its transfers must not fill the meter for ever.
constexpr uint64_t kRoundsKeptMax = 16;

// The union of spans of time, which are added in the order of their ends.
class BusyTime {
 public:
  // So nothing is allocated for a round.
  explicit BusyTime(size_t spans_max) { spans_.reserve(spans_max); }

  void Clear() {
    spans_.clear();
    sum_ = absl::ZeroDuration();
  }
  void Add(absl::Time began, absl::Time ended) {
    for (; !spans_.empty() && spans_.back().second >= began; spans_.pop_back()) {
      began = std::min(began, spans_.back().first);
      sum_ -= spans_.back().second - spans_.back().first;
    }
    spans_.emplace_back(began, ended);
    sum_ += ended - began;
  }
  double seconds() const { return absl::ToDoubleSeconds(std::max(sum_, kBusyTimeMin)); }

 private:
  std::vector<std::pair<absl::Time, absl::Time>> spans_;
  absl::Duration sum_;
};

// Both rates are 0 if no transfer counts.
RoundRates RatesOfRound(absl::Span<const MeteredTransfer> transfers, bool of_uplink,
                        BusyTime* busy) {
  const auto counts = [of_uplink](const MeteredTransfer& transfer) {
    return transfer.bytes > 0 && (!of_uplink || transfer.crossing == Crossing::kTimed);
  };
  double all = 0;
  double crossed = 0;
  double counted = 0;
  for (const MeteredTransfer& transfer : transfers) {
    all += static_cast<double>(transfer.bytes);
    if (transfer.crossing != Crossing::kNone) crossed += static_cast<double>(transfer.bytes);
    if (counts(transfer)) counted += static_cast<double>(transfer.bytes);
  }
  RoundRates rates{transfers.front().round};
  busy->Clear();
  double ended = 0;
  for (const MeteredTransfer& transfer : transfers) {
    if (!counts(transfer)) continue;
    busy->Add(std::min(transfer.began, transfer.ended), transfer.ended);
    ended += static_cast<double>(transfer.bytes);
    rates.mean = ended / busy->seconds() * (of_uplink ? all / crossed : 1);
    if (ended >= kPeakPartMin * counted) rates.peak = std::max(rates.peak, rates.mean);
  }
  return rates;
}

}  // namespace

std::vector<RoundRates> LinkMeter::Take(Round end) {
  const auto by_round = [](const MeteredTransfer& a, const MeteredTransfer& b) {
    return a.round < b.round;
  };
  std::stable_sort(transfers_.begin(), transfers_.end(), by_round);
  std::vector<RoundRates> rounds;
  rounds.reserve(transfers_.size());
  BusyTime busy(transfers_.size());
  for (auto first = transfers_.begin(); first != transfers_.end() && first->round < end;) {
    const auto last = std::upper_bound(first, transfers_.end(), *first, by_round);
    const absl::Span<const MeteredTransfer> round(&*first, last - first);
    RoundRates rates = RatesOfRound(round, /*of_uplink=*/false, &busy);
    const RoundRates far = RatesOfRound(round, /*of_uplink=*/true, &busy);
    if (far.peak > 0) rates.peak = std::min(rates.peak, far.peak);
    if (rates.peak > 0) rounds.push_back(rates);
    first = last;
  }
  std::erase_if(transfers_, [end](const MeteredTransfer& transfer) {
    return transfer.round < end || Value(transfer.round) - Value(end) > kRoundsKeptMax;
  });
  return rounds;
}

}  // namespace weightmesh
