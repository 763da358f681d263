// The presenting half of ProgressWatch, which serves `weightmesh status`, the live page and the
// metrics. Every replica reports its Pace (its speed, and where its time goes) to all daemons. From
// those reports and the run's history, this file assembles a RunProgress: the run's phase, step and
// loss, a row for each machine, and what limits it. progress_watch.cc does the measuring.
//
// A run's *members* are all replicas that it has ever had, and `node` is a member's daemon, or zero
// if none has claimed it. host_gone says that this daemon is dead. A member is *reachable* if it
// lives and its daemon answers, and it Trains if it also takes part in the rounds. steering_.RowOf
// gives its trainer's own status, with the step at which training ends (run_steps, 0 if unknown)
// and the steps between two syncs (local_steps).
#include <algorithm>
#include <set>

#include "daemon/core/progress/bottleneck.h"
#include "daemon/core/progress/checkpoint_safety.h"
#include "daemon/core/progress/progress_watch.h"
#include "daemon/core/progress/sample_counts.h"

namespace weightmesh {
namespace {

// A replica that has left cleanly within this many rounds of the run's last one has ended the run.
constexpr uint64_t kEndingRounds = 2;

// The replica's training step, or its gossip round if the run counts no steps.
uint64_t StepReachedBy(const Run& run, const ReplicaInfo& info) {
  return std::max(info.pace.run_step,
                  run.config().counts_steps ? info.record.step : Value(info.published_round));
}

// A value that the script reports under the name "loss" is preferred to the one that it passes with
// each step. A framework may pass the loss of only a part of the batch there.
std::optional<double> LossReportedBy(const ReplicaInfo& info) {
  const auto reported = std::ranges::find(info.scalars, "loss", &ReportedScalar::name);
  if (reported != info.scalars.end()) return reported->value;
  return info.pace.loss;
}

}  // namespace

std::vector<RunProgress> ProgressWatch::Describe(absl::string_view run_id) const {
  std::vector<RunProgress> all;
  for (const auto& [name, run] : runs_) {
    // Runs that only copy data are not listed, unless they are asked for by name.
    if (run_id.empty() ? !run->config().is_transfer : name == run_id) all.push_back(Describe(*run));
  }
  return all;
}

// While the run trains, only the replicas that train count. After its end, all members do.
RunProgress ProgressWatch::Describe(const Run& run) const {
  RunProgress progress = {
      .run_id = run.run_id(), .phase = PhaseOf(run), .machines = MachinesOf(run)};
  if (!run.started()) return progress;
  const bool is_training = progress.phase == RunPhase::kTraining;
  std::vector<double> local_steps;
  for (const auto& [replica, member] : run.members()) {
    if (is_training && !Trains(member)) continue;
    const Pace& pace = member.info.pace;
    const TrainerStatus trainer = steering_.RowOf(member).value_or(TrainerRow{}).status;
    progress.step = std::max(progress.step, StepReachedBy(run, member.info));
    progress.run_steps = std::max(progress.run_steps, trainer.run_steps);
    // Slow replicas skip steps, so the run's speed is that of the fastest.
    if (is_training)
      progress.steps_per_second =
          std::max<double>(progress.steps_per_second, pace.steps_per_second);
    if (trainer.local_steps != 0) local_steps.push_back(static_cast<double>(trainer.local_steps));
  }
  std::ranges::sort(local_steps);  // for their median
  if (!local_steps.empty()) progress.local_steps = local_steps[(local_steps.size() - 1) / 2];
  if (progress.steps_per_second > 0 && progress.run_steps > progress.step)
    progress.seconds_left =
        static_cast<double>(progress.run_steps - progress.step) / progress.steps_per_second;
  progress.seconds = absl::ToDoubleSeconds(run.Age(run.ended_at.value_or(context_.now())));
  if (const std::optional<LossPoint> loss = LossOf(run)) progress.loss = loss->loss;
  progress.bottleneck = BottlenecksOf(run).front();  // the main finding

  const auto found = histories_.find(run.run_id());
  // started_at tells runs of one name apart.
  if (found == histories_.end() || found->second.started_at != run.started_at) return progress;
  progress.curve = found->second.losses.points();
  progress.usual_bottleneck = found->second.incidents.Usual();
  progress.incidents = found->second.incidents.List();  // the bottlenecks so far
  for (Incident& incident : progress.incidents) incident.is_current &= is_training;
  // The history is updated once a second, and may lack a machine that was lost at the very end.
  LostMachineLog lost_machines = found->second.lost_machines;
  const std::vector<ReplicaFate> fates = FatesOf(run);
  lost_machines.Update(fates);
  progress.lost_machines = lost_machines.List();
  progress.checkpoint = JudgeCheckpoints(fates);
  progress.samples = ReportSamples(fates);
  // A run that has ended has no present bottleneck, so its usual one is shown. The same holds at
  // the last step, while replicas still save, unless the others are seen to wait for one machine.
  const bool is_at_end = progress.run_steps != 0 && progress.step >= progress.run_steps;
  if (!is_training || (is_at_end && !progress.bottleneck.is_awaited))
    progress.bottleneck = progress.usual_bottleneck;
  return progress;
}

// A run without reachable replicas has ended. Nobody announces how, so that is inferred:
//
// - kStopped if an operator has stopped it, or it has ended cleanly before its last step.
// - kCrashed if its last replicas have failed or vanished.
// - kFinished otherwise.
RunPhase ProgressWatch::PhaseOf(const Run& run) const {
  if (!run.started()) return RunPhase::kWaiting;
  if (context_.HasReachableMember(run)) return RunPhase::kTraining;
  const Member* furthest_clean_exit = nullptr;
  bool has_lost_replicas = false;
  const auto step_of = [&run](const Member& member) { return StepReachedBy(run, member.info); };
  for (const auto& [replica, member] : run.members()) {
    // A trainer has_stopped once it has saved for an operator's stop.
    if (steering_.RowOf(member).value_or(TrainerRow{}).has_stopped) return RunPhase::kStopped;
    const bool is_lost = member.info.state != ReplicaState::kLeft || member.info.pace.has_failed;
    has_lost_replicas |= is_lost;
    if (!is_lost &&
        (furthest_clean_exit == nullptr || step_of(member) > step_of(*furthest_clean_exit)))
      furthest_clean_exit = &member;
  }
  if (furthest_clean_exit == nullptr) return RunPhase::kCrashed;
  const uint64_t planned_steps =
      steering_.RowOf(*furthest_clean_exit).value_or(TrainerRow{}).status.run_steps;
  if (planned_steps != 0 && step_of(*furthest_clean_exit) >= planned_steps)
    return RunPhase::kFinished;
  // If the run went on after the last clean exit, its last replicas have died. Their own reports
  // may be old, so the run's newest round is compared instead.
  const auto ends_with_run = [&run](const auto& each) {
    const ReplicaInfo& info = each.second.info;
    return info.state == ReplicaState::kLeft && !info.pace.has_failed &&
           Value(std::max(info.left_at, info.published_round)) + kEndingRounds >=
               Value(run.newest_round());
  };
  if (has_lost_replicas && !std::ranges::any_of(run.members(), ends_with_run))
    return RunPhase::kCrashed;
  // The run has ended cleanly. It fell short of its last step, unless that is unknown.
  return planned_steps != 0 ? RunPhase::kStopped : RunPhase::kFinished;
}

// A unique name for each machine of the run: its host name, or its address if that name is missing
// or ambiguous.
std::map<NodeId, std::string> ProgressWatch::MachineNames(const Run& run) const {
  const auto address_of = [this](NodeId node) {
    if (node == context_.self().node_id) return context_.self().control_address;
    const Peer* peer = context_.mesh().Find(node);
    return peer != nullptr ? peer->info.control_address : node.ToString();
  };
  std::map<NodeId, std::string> names;
  std::map<std::string, std::set<std::string>> addresses;  // by host name
  for (const auto& [replica, member] : run.members()) {
    if (member.node.IsZero() || names.contains(member.node)) continue;
    names[member.node] = steering_.SteeringStateOf(member.node).host_name;
    addresses[names[member.node]].insert(address_of(member.node));
  }
  std::map<std::string, size_t> uses;
  for (auto& [node, name] : names) {
    if (name.empty() || addresses[name].size() > 1) name = address_of(node);
    ++uses[name];
  }
  // Two launches on one machine have one address, and so can machines in two private networks.
  for (auto& [node, name] : names) {
    if (uses[name] > 1) name += " (" + node.ToString().substr(0, 8) + ")";
  }
  return names;
}

// One row for each machine, which sums or averages its replicas.
std::vector<MachineProgress> ProgressWatch::MachinesOf(const Run& run) const {
  std::map<NodeId, MachineProgress> sums;
  double all_steps = 0;
  for (const auto& [replica, member] : run.members()) {
    const Pace& pace = member.info.pace;
    MachineProgress& machine = sums[member.node];
    // The `earlier` counts are those of former trainers with the same name.
    machine.steps += member.earlier_steps + pace.steps;
    machine.bytes_sent += member.earlier_bytes_sent + pace.bytes_sent;
    all_steps += static_cast<double>(member.earlier_steps + pace.steps);
    if (!context_.IsReachable(member)) continue;
    ++machine.live_replicas;
    machine.steps_per_second += pace.steps_per_second;
    machine.wait_share += std::min(pace.wait_share + pace.collective_share, 1.0F);
    machine.send_rate += pace.send_rate;
    machine.receive_rate += pace.receive_rate;
    // With a global model, as in DiLoCo, each replica owns a slice of the parameters.
    if (const mail::Report& part = member.info.global_part; part.parameters != 0)
      machine.owned_share +=
          static_cast<double>(part.owned_parameters) / static_cast<double>(part.parameters);
  }
  std::vector<MachineProgress> machines;
  for (auto& [node, name] : MachineNames(run)) {
    MachineProgress& machine = machines.emplace_back(sums[node]);
    machine.node = node;
    machine.name = std::move(name);
    machine.training_share = static_cast<double>(machine.steps) / std::max(all_steps, 1.0);
    machine.steps_per_second /= std::max(machine.live_replicas, 1U);
    machine.wait_share /= std::max(machine.live_replicas, 1U);
  }
  // So "node-9" comes before "node-10".
  std::ranges::stable_sort(machines, {}, [](const MachineProgress& each) {
    return std::pair(each.name.size(), absl::string_view(each.name));
  });
  return machines;
}

std::vector<Bottleneck> ProgressWatch::BottlenecksOf(const Run& run) const {
  std::map<NodeId, std::string> names = MachineNames(run);
  std::vector<PacedReplica> replicas;
  for (const auto& [replica, member] : run.members()) {
    const ReplicaInfo& info = member.info;
    // A replica on a slow link is left out of the global model's syncs, or of some gossip
    // exchanges.
    const bool skips_exchanges = info.share.halvings != 0;  // it joins one in 2^halvings
    const bool is_left_out = info.global_part.is_left_out != 0 || skips_exchanges;
    if (Trains(member))
      replicas.push_back({member.node, names[member.node], info.pace, is_left_out});
  }
  return FindBottlenecks(std::move(replicas));
}

// What has become of each replica, for the list of lost machines.
std::vector<ReplicaFate> ProgressWatch::FatesOf(const Run& run) const {
  std::map<NodeId, std::string> names = MachineNames(run);
  std::vector<ReplicaFate> fates;
  for (const auto& [replica, member] : run.members()) {
    const ReplicaInfo& info = member.info;
    if (member.node.IsZero() || info.state == ReplicaState::kJoining) continue;
    ReplicaFate::State state = member.host_gone ? ReplicaFate::kUnreachable : ReplicaFate::kPresent;
    if (info.state == ReplicaState::kLeft) state = ReplicaFate::kLeft;
    // A replica that is dead while its daemon lives has lost its trainer.
    if (info.pace.has_failed || (info.state == ReplicaState::kDead && !member.host_gone))
      state = ReplicaFate::kFailed;
    fates.push_back(
        {member.node, names[member.node], info.pace.ranks, StepReachedBy(run, info), state});
  }
  return fates;
}

// The mean loss and step of the replicas that train.
std::optional<LossPoint> ProgressWatch::LossOf(const Run& run) const {
  LossPoint sum;
  double count = 0;
  for (const auto& [replica, member] : run.members()) {
    const std::optional<double> loss = LossReportedBy(member.info);
    if (!loss.has_value() || !Trains(member)) continue;
    // Use the step that was reported with the loss. Newer steps may have come with weights since.
    const uint64_t step = member.info.pace.run_step;
    sum.step += static_cast<double>(step != 0 ? step : StepReachedBy(run, member.info));
    sum.loss += *loss;
    ++count;
  }
  if (count == 0) return std::nullopt;
  return LossPoint{sum.step / count, sum.loss / count};
}

// Adds the rates between the run's machines to `traffic`, by receiver and source. Each replica
// reports its total rate, and in pace.sources one byte for each source's part of it. Those are in
// the order of a *view*, the list of a round's replicas, and count only if its hash is that of this
// daemon's view.
void ProgressWatch::AddTraffic(const Run& run, TrafficSnapshot* traffic) const {
  if (!run.started()) return;
  const std::shared_ptr<const RoundView> view = run.ViewOf(Next(run.newest_round()));
  for (const auto& [replica, member] : run.members()) {
    const Pace& pace = member.info.pace;
    if (pace.sources.size() != view->size() ||
        pace.view != static_cast<uint32_t>(view->view().digest()) || !Trains(member))
      continue;
    double sum = 0;
    for (const char part : pace.sources) sum += static_cast<uint8_t>(part);
    for (uint32_t rank = 0; sum > 0 && rank < view->size(); ++rank) {
      const NodeId source = run.MemberAt(view->NumberOf(rank)).node;
      (*traffic)[member.node][source] +=
          pace.receive_rate / sum * static_cast<uint8_t>(pace.sources[rank]);
    }
  }
}

}  // namespace weightmesh
