// Finds the machine whose link slows a run down. One daemon cannot tell which end of a link is
// slow, so the reports of all are compared. Each has two clues:
//
// - slow_node votes for the daemon's slowest receiver, by the low half of that node's id. It is 0
//   if no receiver stands out. A machine with a slow downlink gets most votes.
// - The rate to its fastest receiver. If even that is low, the daemon's own uplink is slow.
//
// A daemon that is starved of processor time delays messages, too, and must not pass for a link.
#include "daemon/core/progress/slow_links.h"

#include <algorithm>
#include <map>
#include <set>

#include "absl/strings/str_cat.h"
#include "daemon/core/progress/link_load_meter.h"

namespace weightmesh::bottleneck {
namespace {

// Measured link rates vary more than step times, so this is higher than kOutlierFactor.
constexpr double kLinkOutlierFactor = 2;

// The replica whose link is clearly the slowest, or null. Either most replicas name its daemon as
// their slowest receiver, or even its own fastest link is much slower than the others'.
const PacedReplica* WithSlowestLink(const PacedReplicas& replicas) {
  std::map<uint64_t, size_t> votes;
  for (const PacedReplica& each : replicas) ++votes[each.pace.slow_node];
  for (const PacedReplica& each : replicas) {
    if (each.node.low != 0 && 2 * votes[each.node.low] > replicas.size()) return &each;
  }
  const auto is_measured = [](const PacedReplica& each) { return each.pace.best_link_rate > 0; };
  if (!std::ranges::all_of(replicas, is_measured)) return nullptr;
  return Outlier(
      replicas, [](const Pace& pace) { return 1 / pace.best_link_rate; }, kLinkOutlierFactor);
}

// Like WithSlowestLink, but from what was measured while the trainers waited: the machine whose
// link is both busy and slow then, or null. REQUIRES: one replica of each machine, and at least
// three.
const PacedReplica* WithAwaitedLink(const PacedReplicas& machines) {
  std::map<uint64_t, size_t> votes;
  for (const PacedReplica& each : machines) ++votes[LinkLoadOf(each.pace).slow_node];
  for (const PacedReplica& each : machines) {
    if (each.node.low != 0 && 2 * votes[each.node.low] >= machines.size()) return &each;
  }
  const auto best_rate = [](const Pace& pace) { return LinkLoadOf(pace).best_rate; };
  double rate_max = MedianOf(machines, best_rate) / kAwaitedLinkSlowdown;
  const PacedReplica* slowest = nullptr;
  for (const PacedReplica& each : machines) {
    const LinkLoad load = LinkLoadOf(each.pace);
    // A link explains a wait only if it is busy for enough of it, and several times slower than the
    // median.
    if (load.awaited_share < kAwaitedLinkShareMin || load.best_rate >= rate_max) continue;
    slowest = &each;
    rate_max = load.best_rate;
  }
  return slowest;
}

}  // namespace

Bottleneck BlameLink(const PacedReplica* culprit, const std::string& evidence,
                     const char* advice_for_all) {
  return Blame(
      Bottleneck::kLink, culprit, "the link of ", "the links", evidence,
      culprit != nullptr ? "Give that machine a faster link, or evict it" : advice_for_all);
}

Finding AwaitedLink(PacedReplicas replicas, const std::string& evidence) {
  // Keep one replica of each machine.
  std::set<NodeId> seen;
  std::erase_if(replicas,
                [&seen](const PacedReplica& each) { return !seen.insert(each.node).second; });
  if (replicas.size() < 2) return std::nullopt;
  if (replicas.size() == 2) {  // nothing shows which end is slow
    const Pace& one = replicas[0].pace;
    const Pace& other = replicas[1].pace;
    const double busy = std::max(LinkLoadOf(one).awaited_share, LinkLoadOf(other).awaited_share);
    if (busy < kAwaitedLinkShareMin || one.is_starved || other.is_starved) return std::nullopt;
    const auto [first, second] = std::minmax(replicas[0].machine, replicas[1].machine);
    const std::string link = absl::StrCat("the link between ", first, " and ", second);
    return MarkAwaited(BlameRun(Bottleneck::kCollectives, link, evidence,
                                absl::StrCat(kCollectivesAdvice, ", or use a faster link")));
  }
  const PacedReplica* culprit = WithAwaitedLink(replicas);
  if (culprit == nullptr) return std::nullopt;
  // If only this daemon is starved, its processor is the cause, though it looks like a slow link.
  // The median of the flags is 0 if at least half of the daemons are not starved.
  if (culprit->pace.is_starved && MedianOf(replicas, &Pace::is_starved) == 0) {
    return MarkAwaited(BlameMachine(Bottleneck::kOwner, *culprit, "the processor of ", evidence,
                                    "Leave a core free for the daemon"));
  }
  return MarkAwaited(
      BlameMachine(Bottleneck::kLink, *culprit, "the link of ", evidence,
                   "Give that machine a faster link, or log, evaluate and save less often"));
}

Bottleneck BlameTransport(const PacedReplicas& replicas, const std::string& evidence,
                          const char* advice_for_links) {
  const auto starved = std::ranges::count_if(replicas, &Pace::is_starved, &PacedReplica::pace);
  if (starved == 0) return BlameLink(WithSlowestLink(replicas), evidence, advice_for_links);
  const bool are_most = 2 * starved > std::ssize(replicas);
  return Blame(Bottleneck::kOwner, are_most ? nullptr : &WithHighest(replicas, &Pace::is_starved),
               "the processor of ", "the processors", evidence, "Leave a core free for the daemon");
}

}  // namespace weightmesh::bottleneck
