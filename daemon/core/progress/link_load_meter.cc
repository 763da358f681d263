// Samples which links are busy while a trainer waits for other machines, to find the slow link
// behind a wait (link_load_meter.h). The sums of one wait decay only during later waits, so they
// survive the long stretches of training between two evaluations.
#include "daemon/core/progress/link_load_meter.h"

#include <algorithm>

namespace weightmesh {
namespace {

// A shorter memory has too few samples. A longer one goes on blaming a link that has recovered.
constexpr double kLoadMemorySeconds = 6;
// A longer gap between two samples is a standstill of the daemon.
constexpr double kLoadSampleSecondsMax = 1;
// Shorter waits have too few samples to compare links.
constexpr double kLoadWaitSecondsMin = 3;
// The samples may miss all transfers of a fast link, so it counts as busy for this share.
constexpr double kLoadShareMin = 0.05;

}  // namespace

void LinkLoadMeter::Sample(absl::Time now, bool is_waiting,
                           const std::map<NodeId, collective::Sends>& sends) {
  const double seconds =
      std::min(absl::ToDoubleSeconds(now - sampled_at_.value_or(now)), kLoadSampleSecondsMax);
  sampled_at_ = now;
  const bool is_busy =
      std::ranges::any_of(sends, [](const auto& each) { return each.second.is_busy; });
  seconds_ += seconds * (1 - seconds_ / kLoadMemorySeconds);
  busy_seconds_ += seconds * ((is_busy ? 1 : 0) - busy_seconds_ / kLoadMemorySeconds);

  const bool counts_bytes = is_waiting || waited_seconds_.present > 0;
  const double waited = is_waiting ? seconds : 0;
  // A wait that has ended weighs no more than the memory, however long it was.
  const double weight = kLoadMemorySeconds / std::max(waited_seconds_.total(), kLoadMemorySeconds);
  const auto add = [&](WaitSum& sum, double more) {
    sum.present += more;
    sum.earlier *= 1 - waited / kLoadMemorySeconds;
    if (!is_waiting) sum = {.earlier = weight * sum.total()};
  };
  add(waited_seconds_, waited);
  std::erase_if(links_, [&sends](const auto& each) { return !sends.contains(each.first); });
  for (const auto& [node, sent] : sends) {
    Link& link = links_.try_emplace(node, Link{sent.confirmed_bytes}).first->second;
    // The count begins anew after an outage.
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
