// Computes the rate of this machine's network link in each gossip round, from the times of its
// transfers. The daemon uses it to find out whether this machine slows the others down.
//
// Only time in which some transfer was under way counts. The *mean* rate covers all transfers of a
// round, so one slow peer lowers it. The *peak* rate is the best one over the transfers that ended
// first, and so shows what this link can do. If the machine shares an uplink with others (its
// *site*), the peak is also limited by that uplink's rate.
#include "daemon/core/run/links/link_meter.h"

#include <algorithm>
#include <utility>

#include "absl/types/span.h"

namespace weightmesh {
namespace {

// The peak rate must cover this share of a round's bytes. A smaller part could be one lucky burst.
constexpr double kPeakPartMin = 1.0 / 3;
// Prevents a division by zero.
constexpr absl::Duration kBusyTimeMin = absl::Microseconds(1);
// A peer may ask for a round far in the future. Transfers that are more than this many rounds ahead
// are dropped, or they would fill the meter for ever.
constexpr uint64_t kRoundsKeptMax = 16;

// The total length of the union of time spans, which are added in the order of their ends.
class BusyTime {
 public:
  // Reserves room once, so that no round allocates.
  explicit BusyTime(size_t spans_max) { spans_.reserve(spans_max); }

  void Clear() {
    spans_.clear();
    sum_ = absl::ZeroDuration();
  }
  void Add(absl::Time began, absl::Time ended) {
    // Merge the spans that overlap the new one into it.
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

// The rates of one round's transfers, which are in the order of their ends. With `of_uplink`, only
// the transfers that measure the site's uplink count. Their rate is then scaled up by the round's
// bytes over those that crossed, to be comparable with the link's. Both rates are 0 if no transfer
// counts. `busy` is scratch space.
RoundRates RatesOfRound(absl::Span<const MeteredTransfer> transfers, bool of_uplink,
                        BusyTime* busy) {
  // kNone stayed within the site. Of the transfers that left it, only kTimed ones measure this
  // site's uplink: the other site's may have set the duration of the rest.
  const auto counts = [of_uplink](const MeteredTransfer& transfer) {
    return transfer.bytes > 0 && (!of_uplink || transfer.crossing == Crossing::kTimed);
  };
  double all_bytes = 0;
  double crossed_bytes = 0;
  double counted_bytes = 0;
  for (const MeteredTransfer& transfer : transfers) {
    all_bytes += static_cast<double>(transfer.bytes);
    if (transfer.crossing != Crossing::kNone) crossed_bytes += static_cast<double>(transfer.bytes);
    if (counts(transfer)) counted_bytes += static_cast<double>(transfer.bytes);
  }
  RoundRates rates{transfers.front().round};
  busy->Clear();
  double ended_bytes = 0;
  for (const MeteredTransfer& transfer : transfers) {
    if (!counts(transfer)) continue;
    busy->Add(std::min(transfer.began, transfer.ended), transfer.ended);
    ended_bytes += static_cast<double>(transfer.bytes);
    // The mean of the transfers so far. The peak is the best of these running means.
    rates.mean = ended_bytes / busy->seconds() * (of_uplink ? all_bytes / crossed_bytes : 1);
    if (ended_bytes >= kPeakPartMin * counted_bytes) rates.peak = std::max(rates.peak, rates.mean);
  }
  return rates;
}

}  // namespace

// Returns the rates of the rounds before `end`, in order, and forgets their transfers.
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
    const RoundRates uplink = RatesOfRound(round, /*of_uplink=*/true, &busy);
    if (uplink.peak > 0) rates.peak = std::min(rates.peak, uplink.peak);
    if (rates.peak > 0) rounds.push_back(rates);
    first = last;
  }
  std::erase_if(transfers_, [end](const MeteredTransfer& transfer) {
    return transfer.round < end || Value(transfer.round) - Value(end) > kRoundsKeptMax;
  });
  return rounds;
}

}  // namespace weightmesh
