// ProgressWatch: what it measures and remembers.
#include "daemon/core/progress/progress_watch.h"

#include <algorithm>

namespace weightmesh {
namespace {

constexpr absl::Duration kProgressInterval = absl::Seconds(1);
// A link is slow if the next slowest is so many times as fast.
constexpr double kSlowLinkFactor = 2;

}  // namespace

void ProgressWatch::On(const TrainerReported& event) {
  const LocalReplica* replica = replicas_.FindStarted(event.attach);
  const steering::Effort& effort = event.report.effort;
  if (replica == nullptr || (effort.steps == 0 && effort.has_failed == 0)) return;
  PaceMeter& meter = meters_[event.attach];
  meter.Add(context_.now(), effort, replica->statistics());
  Measure(*replica, meter);
}

void ProgressWatch::Tick() {
  if (context_.now() < next_look_) return;
  next_look_ = context_.now() + kProgressInterval;
  std::erase_if(meters_,
                [this](const auto& each) { return replicas_.FindStarted(each.first) == nullptr; });
  for (const auto& [attach, meter] : meters_) Measure(*replicas_.FindStarted(attach), meter);
  std::erase_if(histories_, [this](const auto& each) {
    const Run* run = runs_.Find(each.first);
    return run == nullptr || run->started_at != each.second.started_at;
  });
  for (const auto& [run_id, run] : runs_) Remember(*run);
}

void ProgressWatch::Measure(const LocalReplica& replica, const PaceMeter& meter) {
  Run& run = replica.run();
  Member* const own = run.Find(replica.replica());
  if (own == nullptr || !replicas_.IsNewestLife(replica) || own->node != context_.self().node_id)
    return;
  Pace& pace = own->info.pace = meter.Read(context_.now(), *run.ViewOf(Next(run.newest_round())));
  pace.bytes_sent = replica.statistics().bytes_sent;
  pace.is_starved = context_.mesh().IsStarved();
  CompareLinks(run, &pace);
}

void ProgressWatch::CompareLinks(const Run& run, Pace* pace) {
  std::vector<std::pair<double, NodeId>> rates;
  for (const auto& [replica, member] : run.members()) {
    const LinkStatistics* link = context_.mesh().FindLink(member.node);
    if (link == nullptr || member.node == context_.self().node_id || !Trains(member)) continue;
    if (link->outbound.rate() > 0) rates.emplace_back(link->outbound.rate(), member.node);
  }
  std::ranges::sort(rates);
  rates.erase(std::unique(rates.begin(), rates.end()), rates.end());
  if (!rates.empty()) pace->best_link_rate = UpTo(kPaceNumberMax, rates.back().first);
  if (rates.size() > 1 && kSlowLinkFactor * rates[0].first < rates[1].first)
    pace->slow_node = rates[0].second.low;
}

void ProgressWatch::Remember(const Run& run) {
  const auto reports = [this](const auto& each) {
    const ReplicaInfo& info = each.second.info;
    return (info.pace.steps != 0 || !info.scalars.empty()) && Trains(each.second);
  };
  if (!std::ranges::any_of(run.members(), reports)) return;
  History& history = histories_.try_emplace(run.run_id(), History{run.started_at}).first->second;
  if (const std::optional<LossPoint> loss = LossOf(run)) history.losses.Add(*loss);
  Bottleneck found = BottleneckOf(run);
  auto& [count, last] = history.bottlenecks[found.kind];
  count += found.kind != Bottleneck::kUnknown ? 1 : 0;
  last = std::move(found);
}

}  // namespace weightmesh
