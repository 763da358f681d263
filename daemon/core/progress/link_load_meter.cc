// Finds the slow link behind a trainer's waits, for the progress report. Several times a second it
// samples which of this daemon's links to its peers are *busy*, which means that sent data is not
// yet confirmed. A link is blamed if it is busy for much of the time in which the trainer waits,
// and much slower than the fastest link.
//
// The sums over a wait decay only during later waits. So they survive the long stretches of
// training between two evaluations, in which nobody waits.
#include "daemon/core/progress/link_load_meter.h"

#include <algorithm>

namespace weightmesh {
namespace {

// The time over which old samples fade. A shorter one has too few samples, and a longer one goes on
// blaming a link that has recovered.
constexpr double kLoadMemorySeconds = 6;
// A sample covers at most this time. A longer gap means that the daemon itself was paused.
constexpr double kLoadSampleSecondsMax = 1;
// Shorter waits have too few samples to compare links.
constexpr double kLoadWaitSecondsMin = 3;
// The samples may miss all transfers of a fast link. So for its rate a link counts as busy for at
// least this fraction of the wait.
constexpr double kLoadShareMin = 0.05;

}  // namespace

void LinkLoadMeter::Sample(absl::Time now, bool is_waiting,
                           const std::map<NodeId, collective::Sends>& sends) {
  const double seconds =
      std::min(absl::ToDoubleSeconds(now - sampled_at_.value_or(now)), kLoadSampleSecondsMax);
  sampled_at_ = now;
  const bool is_busy =
      std::ranges::any_of(sends, [](const auto& each) { return each.second.is_busy; });
  // Two exponentially decaying sums over all time, whose quotient is the busy fraction.
  seconds_ += seconds * (1 - seconds_ / kLoadMemorySeconds);
  busy_seconds_ += seconds * ((is_busy ? 1 : 0) - busy_seconds_ / kLoadMemorySeconds);

  // The first sample after a wait still has bytes of that wait.
  const bool counts_bytes = is_waiting || waited_seconds_.present > 0;
  const double waited = is_waiting ? seconds : 0;
  // A wait that has ended weighs no more than the memory, however long it was.
  const double weight = kLoadMemorySeconds / std::max(waited_seconds_.total(), kLoadMemorySeconds);
  // Adds to the present wait, and fades the earlier ones. Outside a wait, it moves the present one
  // to the earlier ones.
  const auto add = [&](WaitSum& sum, double more) {
    sum.present += more;
    sum.earlier *= 1 - waited / kLoadMemorySeconds;
    if (!is_waiting) sum = {.earlier = weight * sum.total()};
  };
  add(waited_seconds_, waited);
  std::erase_if(links_, [&sends](const auto& each) { return !sends.contains(each.first); });
  for (const auto& [node, sent] : sends) {
    Link& link = links_.try_emplace(node, Link{sent.confirmed_bytes}).first->second;
    // The counter begins anew after an outage, so it may have fallen.
    const uint64_t bytes =
        sent.confirmed_bytes - std::min(link.confirmed_bytes, sent.confirmed_bytes);
    link.confirmed_bytes = sent.confirmed_bytes;
    add(link.bytes, counts_bytes ? static_cast<double>(bytes) : 0);
    add(link.busy_seconds, sent.is_busy ? waited : 0);
  }
}

LinkLoad LinkLoadMeter::Read() const {
  LinkLoad load = {.busy_share = seconds_ > 0 ? UpTo(1, busy_seconds_ / seconds_) : 0};
  const double waited = waited_seconds_.total();
  if (waited < kLoadWaitSecondsMin || links_.empty()) return load;
  const auto rate = [waited](const Link& link) {
    return UpTo(kPaceNumberMax,
                link.bytes.total() / std::max(link.busy_seconds.total(), kLoadShareMin * waited));
  };
  for (const auto& [node, link] : links_) load.best_rate = std::max(load.best_rate, rate(link));
  const auto& [node, busiest] = *std::ranges::max_element(
      links_, {}, [](const auto& each) { return each.second.busy_seconds.total(); });
  load.awaited_share = UpTo(1, busiest.busy_seconds.total() / waited);
  if (load.awaited_share >= kAwaitedLinkShareMin &&
      kAwaitedLinkSlowdown * rate(busiest) < load.best_rate)
    load.slow_node = node.low;
  return load;
}

}  // namespace weightmesh
