// The measuring half of ProgressWatch, which serves `weightmesh status`, the live page and the
// metrics. It computes each local replica's Pace (its speed, and where its time goes), and writes
// that into the replica's status, which all daemons receive. Once a second it also adds each run's
// loss, bottlenecks and lost machines to that run's history. progress_watch_views.cc presents the
// results.
//
// On runs for each report of a trainer, and Tick several times a second. meters_ has two meters for
// each local trainer, by the id of its attachment: `pace` turns its counters into rates, and
// `links` finds the links that are busy while it waits. histories_ is keyed by the run's name.
// ddp_members_.FindScript returns what a script under `weightmesh run --ddp` is doing, and nothing
// for any other. A replica Trains if it takes part in the run's rounds, and its daemon answers.
#include "daemon/core/progress/progress_watch.h"

#include <algorithm>
#include <optional>
#include <utility>

namespace weightmesh {
namespace {

// Trainers report about once a second, so a shorter interval would show nothing new.
constexpr absl::Duration kProgressInterval = absl::Seconds(1);
// A link is slow if the next slowest is so many times as fast.
constexpr double kSlowLinkFactor = 2;

}  // namespace

// A local trainer has reported its counters.
void ProgressWatch::On(const TrainerReported& event) {
  const LocalReplica* replica = replicas_.FindStarted(event.attach);
  const steering::Effort& effort = event.report.effort;
  const Member* own = replica != nullptr ? MemberOf(*replica) : nullptr;
  if (own == nullptr) return;
  // Measuring begins with the trainer's first step or failure.
  if (effort.steps == 0 && effort.has_failed == 0 && !meters_.contains(event.attach)) return;
  Meters& meters = meters_[event.attach];
  if (const auto script = ddp_members_.FindScript(own->info.name)) meters.pace.Follow(*script);
  meters.pace.Add(context_.now(), effort, replica->statistics());
  Measure(*replica, meters);
}

void ProgressWatch::Tick() {
  for (const auto& [attach, replica] : replicas_) SampleWaits(attach, *replica);
  if (context_.now() < next_update_at_) return;
  next_update_at_ = context_.now() + kProgressInterval;
  std::erase_if(meters_,
                [this](const auto& each) { return replicas_.FindStarted(each.first) == nullptr; });
  for (const auto& [attach, meter] : meters_) Measure(*replicas_.FindStarted(attach), meter);
  // A history ends with its run. A new run of the same name has another start time.
  std::erase_if(histories_, [this](const auto& each) {
    const Run* run = runs_.Find(each.first);
    return run == nullptr || run->started_at != each.second.started_at;
  });
  for (const auto& [run_id, run] : runs_) AddToHistory(*run);
}

// The replica's entry in its run. Null if a newer trainer, here or elsewhere, has taken its name.
Member* ProgressWatch::MemberOf(const LocalReplica& replica) const {
  Member* const own = replica.run().Find(replica.replica());
  const bool is_own =
      own != nullptr && replicas_.IsNewestLife(replica) && own->node == context_.self().node_id;
  return is_own ? own : nullptr;
}

// Samples the traffic to each other daemon of the run, both weights and the script's collectives,
// to find out which links are busy while the trainer waits.
void ProgressWatch::SampleWaits(AttachId attach, const LocalReplica& replica) {
  const Member* own = replica.started() && !replica.gone() ? MemberOf(replica) : nullptr;
  if (own == nullptr || replica.run().config().is_transfer) return;  // such a run only copies data
  // A script under --ddp is measured before its first report, because it may hang in its first
  // step.
  std::optional<collective::ScriptState> script = ddp_members_.FindScript(own->info.name);
  if (!script.has_value() && !meters_.contains(attach)) return;
  Meters& meters = meters_[attach];
  if (script.has_value()) meters.pace.Follow(*script);
  std::map<NodeId, collective::Sends> sends;
  for (const auto& [id, member] : replica.run().members()) {
    // Only replicas that train on other daemons, which are not known to be dead, have a link to
    // sample.
    if (member.node == own->node || !TakesPart(member.info.state) || member.host_gone) continue;
    collective::Sends sum =
        script.has_value() ? script->messages[member.node] : collective::Sends{};
    if (const LinkStatistics* link = context_.mesh().FindLink(member.node)) {
      sum.confirmed_bytes += link->bytes_sent;
      sum.is_busy |= link->outbound.is_busy();
    }
    sends[member.node] = sum;
  }
  meters.links.Sample(context_.now(), meters.pace.is_waiting(), sends);
}

// Writes the replica's present Pace into its status.
void ProgressWatch::Measure(const LocalReplica& replica, const Meters& meters) {
  const Run& run = replica.run();
  Member* const own = MemberOf(replica);
  if (own == nullptr) return;
  Pace& pace = own->info.pace;
  // The second argument lists the replicas of the run's next round.
  pace = meters.pace.Read(context_.now(), *run.ViewOf(Next(run.newest_round())));
  pace.link_load = meters.links.Read();
  pace.bytes_sent = replica.statistics().bytes_sent;
  pace.is_starved = context_.mesh().IsStarved();  // this daemon waits long for a processor
  CompareLinks(run, &pace);
}

// Fills in the rate of this daemon's fastest link, and names the slowest one if it stands out.
void ProgressWatch::CompareLinks(const Run& run, Pace* pace) {
  std::vector<std::pair<double, NodeId>> rates;
  for (const auto& [replica, member] : run.members()) {
    const LinkStatistics* link = context_.mesh().FindLink(member.node);
    if (link == nullptr || member.node == context_.self().node_id || !Trains(member)) continue;
    if (link->outbound.rate() > 0) rates.emplace_back(link->outbound.rate(), member.node);
  }
  std::ranges::sort(rates);
  // Several replicas on one daemon share one link.
  rates.erase(std::unique(rates.begin(), rates.end()), rates.end());
  if (!rates.empty()) pace->best_link_rate = UpTo(kPaceNumberMax, rates.back().first);
  if (rates.size() > 1 && kSlowLinkFactor * rates[0].first < rates[1].first)
    pace->slow_node = rates[0].second.low;
}

// Adds the run's present state to its history, if any of its trainers reports.
void ProgressWatch::AddToHistory(const Run& run) {
  const auto reports = [this](const auto& each) {
    const ReplicaInfo& info = each.second.info;
    // `scalars` are the metrics that the script reports by name.
    return (info.pace.steps != 0 || !info.scalars.empty()) && Trains(each.second);
  };
  if (!std::ranges::any_of(run.members(), reports)) return;
  History& history = histories_.try_emplace(run.run_id(), History{run.started_at}).first->second;
  if (const std::optional<LossPoint> loss = LossOf(run)) history.losses.Add(*loss);
  history.incidents.Add(BottlenecksOf(run), absl::ToDoubleSeconds(kProgressInterval));
  history.lost_machines.Update(FatesOf(run));
}

}  // namespace weightmesh
