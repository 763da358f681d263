// Follows how far this daemon's job has come, and tells its launcher, `weightmesh run`.
//
// A *launch* is one execution of that command on one machine. It starts a daemon (a *node*) and
// *trainers*, the processes that each train one *replica* of the model. A *run* is a named group of
// replicas that train one model. A *job* is all launches that train together, in one or more runs.
// A machine keeps its id across launches.
//
// - The *first machine* (the one that `opens`) starts the job, which has *begun* once one of its
//   runs has started.
// - The job ends when a trainer finishes. If the others train on, the job is open again.
// - An operator's stop applies to the whole job, unless another run of it trains on.
//
// Nobody coordinates. Each daemon keeps a JobRecord, and sends it in every *sync*, the status
// message between daemons. `record_` is this daemon's, and changes only through `replicated_`.
// Its `machine`, `opens`, `trainers` and `has_trained` describe the own launch. All other fields
// describe the whole job, and are merged with the other daemons' records. `ends_at` is 0 until a
// trainer finishes, and then one more than its step.
//
// The daemon calls LaunchChanged, Admit and Steer as news comes from its launcher, other daemons
// and operators, and Tick on a timer. Before it exits, it polls MustStay until that is false.
#include "daemon/core/job/job.h"

#include <algorithm>
#include <utility>

#include "daemon/core/job/orders.h"

namespace weightmesh {
namespace {

// Within this time after a trainer's finish the others may take their last steps. If they go on
// longer, the job has not ended there.
constexpr absl::Duration kLastStepsTime = absl::Seconds(3);
// A new daemon may learn of a finish from one daemon before it learns of the living replicas from
// theirs. So it believes that the job is over only after this time.
constexpr absl::Duration kNewsDelayMax = absl::Seconds(2);
// How long a daemon waits at most until all others know how its launch ended.
constexpr absl::Duration kLingerAfterEnd = absl::Seconds(2);
// A first machine that fails before the job begins stays this long, to tell the machines that were
// started with it.
constexpr absl::Duration kLingerAfterFailure = absl::Seconds(3);
// A finished daemon stays this long for a lost machine, which a supervisor may start again, to tell
// it that the job is over.
constexpr absl::Duration kLostMachineAwaited = absl::Seconds(15);

// Whether the run has started and trains a model. Some runs only serve to copy data.
bool HasStartedTraining(const Run& run) { return run.started() && !run.config().is_transfer; }

// The highest step of the replicas of `run` on `node`, or on all nodes if that is zero. For a run
// that counts no steps it is the newest gossip round.
uint64_t Progress(const Run& run, NodeId node) {
  if (!run.config().counts_steps) return Value(run.newest_round());
  uint64_t step = 0;
  for (const auto& [id, member] : run.members()) {
    if (node.IsZero() || member.node == node) step = std::max(step, member.info.record.step);
  }
  return step;
}

uint64_t JobProgress(const RunTable& runs, NodeId node = {}) {
  uint64_t progress = 0;
  for (const auto& [run_id, run] : runs) {
    if (HasStartedTraining(*run)) progress = std::max(progress, Progress(*run, node));
  }
  return progress;
}

// Whether a replica on `node` has got past waiting to enter `run`.
bool HasTrainedOn(const Run& run, NodeId node) {
  return std::ranges::any_of(run.members(), [node](const auto& entry) {
    const ReplicaInfo& info = entry.second.info;
    const bool has_first_round = info.active_from != kNoRound;
    const bool has_weights_of_run = info.record.lineage != 0;
    return entry.second.node == node && (has_first_round || TakesPart(info.state) ||
                                         has_weights_of_run || info.state == ReplicaState::kLeft);
  });
}

// Whether another daemon's record shows that it has received how the launch on `machine` has ended:
// the job's end, whether that machine has finished, and any failure.
bool KnowsEndOf(MachineId machine, const JobRecord& theirs, const JobRecord& ours) {
  const bool knows_job_end = theirs.ends_at >= ours.ends_at;
  const bool agrees_on_finish =
      theirs.finished.contains(machine) == ours.finished.contains(machine);
  const bool lacks_failure = !ours.failure.empty() && theirs.failure.empty();
  return knows_job_end && agrees_on_finish && !lacks_failure;
}

}  // namespace

Job::Job(const Launch& launch, NodeContext* context, const RunTable* runs,
         const collective::LocalMembers* ddp_members)
    : context_(context),
      runs_(*runs),
      ddp_members_(*ddp_members),
      started_at_(context->now()),
      launch_(launch),
      replicated_(launch, /*new_id=*/context->self().session, started_at_) {}

// --- the launcher ---

void Job::LaunchChanged(Launch launch) {
  if (!is_launched()) return;
  // The job goes on without an evicted machine, which may come back to it when it is admitted.
  if (state_.is_evicted) launch.has_finished = false;
  RecordStartedRuns();
  // A trainer has just finished here, so the job ends at this machine's step.
  if (record_.has_trained && launch.trainers_finished > launch_.trainers_finished) {
    replicated_.MarkEnd(JobProgress(runs_, context_->self().node_id) + 1, context_->now());
  }
  replicated_.LaunchChanged(launch_, launch, context_->now());
  launch_ = launch;
  changed_at_ = context_->now();
  // Tell all other daemons at once.
  std::set<NodeId> all;
  for (auto& [node, other] : others_) {
    other.knows_our_end = false;
    all.insert(node);
  }
  context_->mesh().SpreadNews([&all] { return all; });
  Tick();
}

void Job::Tick() {
  if (!is_launched()) return;
  std::erase_if(
      others_, [this](const auto& entry) { return context_->mesh().Find(entry.first) == nullptr; });
  RecordStartedRuns();
  ReopenIfTrainingGoesOn();
  NoteTrainingBeyondStop();
  WarnOfOtherRuns();
  NotifyLauncherOfChange();
}

// Takes in which runs operators have stopped, and whether this machine is evicted, which is final.
void Job::Steer(JobOrders orders) {
  if (!is_launched()) return;
  orders.is_evicted |= orders_.is_evicted;
  if (orders == orders_) return;
  if (orders.stopped_runs != orders_.stopped_runs) {
    stop_received_at_ = context_->now();
    outlasts_stop_ = false;
  }
  orders_ = std::move(orders);
  NotifyLauncherOfChange();
}

// Whether a trainer has finished and no replica trains, as far as this daemon knows so far.
bool Job::SeemsOver() const { return ends() && !Trains(); }

// A daemon that has never trained may not know the living replicas yet, so it waits a little.
bool Job::IsOver() const {
  const bool knows_replicas =
      record_.has_trained || context_->now() >= replicated_.end_received_at() + kNewsDelayMax;
  return SeemsOver() && knows_replicas;
}

// Whether the job has a first machine that is not this one, has not finished, and does not answer.
bool Job::IsFirstMachineLost() const {
  const bool has_found_job = record_.id != 0;  // only a first machine draws an id
  const bool answers = std::ranges::any_of(
      Present(), [](const auto& entry) { return entry.second != nullptr && entry.second->opens; });
  return has_found_job && !launch_.opens && !record_.first_node_has_finished && !answers;
}

// Derives the JobState for the launcher, and sends it if it has changed.
void Job::NotifyLauncherOfChange() {
  const bool has_peer_in_job =
      std::ranges::any_of(Present(), [](const auto& entry) { return entry.second != nullptr; });
  state_.is_over = IsOver();
  // A joining launcher waits for has_met, which says that this daemon knows whether the job is
  // over. It stays false while the job only seems to be over.
  const bool is_known_to_go_on = has_peer_in_job && !SeemsOver();
  state_.has_met = state_.is_over || is_known_to_go_on;
  // Admit sets this when it finds a job that has finished. The wait ends with a peer of the next
  // job. A first machine starts that job itself.
  if (has_peer_in_job || launch_.opens) state_.awaits_next_job = false;
  // A daemon that has left the mesh is not told when the first machine finishes. So it must not
  // conclude from a later silence that this machine is lost.
  const bool can_lose = !context_->mesh().has_left() || state_.first_node_is_lost;
  state_.first_node_is_lost = can_lose && IsFirstMachineLost();
  // A local trainer that was asked to stop counts at once, even while the others still save.
  state_.is_stopped = orders_.trainer_stops || HasStopped();
  state_.is_evicted = orders_.is_evicted;
  state_.hopeless = WhyHopeless();
  state_.record = record_;
  if (state_ == sent_state_) return;
  sent_state_ = state_;
  context_->Emit(NotifyLauncher{state_});
}

// Returns whether the exiting daemon must still stay. Each call also brings the launcher up to
// date, so that it has the job's final state, and can tell the user of a wait for a lost machine.
bool Job::MustStay() {
  if (!is_launched()) return false;
  NotifyLauncherOfChange();
  const bool awaits_lost = launch_.has_finished && ends() && AwaitsLostMachine();
  if (awaits_lost) state_.awaits_lost = true;  // goes out with the next notification

  // The launcher's last message has told how the launch ended. All other launches should hear it.
  const absl::Duration since_end = context_->now() - changed_at_;
  const bool all_know = std::ranges::all_of(Present(), [](const auto& entry) {
    const RemoteLaunch* other = entry.second;
    return other != nullptr && (!other->has_launcher() || other->knows_our_end);
  });
  // If the first machine fails before the job begins, some machines may not have called it yet.
  const bool has_failed_to_open = launch_.opens && !has_begun() && !launch_.failure.empty();
  const bool others_may_call = has_failed_to_open && others_.size() + 1 < launch_.replicas;
  return awaits_lost || (!all_know && since_end < kLingerAfterEnd) ||
         (others_may_call && since_end < kLingerAfterFailure);
}

// Whether another machine fell silent a moment ago without having finished, and may be started
// again. That never happens with a fixed set of machines, as under Slurm.
bool Job::AwaitsLostMachine() const {
  if (launch_.is_fixed) return false;
  return std::ranges::any_of(others_, [this](const auto& entry) {
    const Peer* peer = context_->mesh().Find(entry.first);
    const RemoteLaunch& other = entry.second;
    if (!other.has_launcher() || peer == nullptr || !peer->silent()) return false;
    return context_->now() < peer->silence->since + kLostMachineAwaited &&
           !record_.finished.contains(other.machine);
  });
}

// --- other daemons ---

JobRecord Job::Record() const { return replicated_.ToSend(context_->now()); }

// Merges the sender's record into this one. Returns false if the sender is of another job.
bool Job::Admit(const SyncMessage& message) {
  if (!is_launched() || message.self.node_id == context_->self().node_id) return true;
  const JobRecord& theirs = message.job;
  if (theirs.machine == 0) {  // the sender has no launcher
    others_[message.self.node_id] = {};
    return true;
  }
  // Different ids do not prove different jobs: a joining machine has no id yet, and a first machine
  // that restarts draws a new one. The jobs differ only if one had finished before the other came.
  // Otherwise Merge settles on one id.
  if (theirs.id != record_.id) {
    const bool theirs_is_earlier = IsOfLaterJob(record_, theirs);
    if (theirs_is_earlier) state_.awaits_next_job = true;
    if (theirs_is_earlier || IsOfLaterJob(theirs, record_)) return false;
  }
  replicated_.Merge(theirs, message.uptime, context_->now());
  // A first machine that restarts would begin a second job unless it is called within seconds. So
  // its address is called regularly, until it has finished.
  if (theirs.opens) context_->mesh().KeepCalling(message.self.node_id);
  if (record_.first_node_has_finished) context_->mesh().KeepCalling({});  // zero: nobody
  others_[message.self.node_id] = {
      .machine = theirs.machine,
      .opens = theirs.opens,
      .trainers = theirs.trainers,
      .has_trained = theirs.has_trained,
      .has_finished = theirs.trainers == 0 && theirs.finished.contains(theirs.machine),
      .knows_our_end = KnowsEndOf(launch_.machine, theirs, record_)};
  // The sender reports the job's end, and may leave before the next tick.
  if (record_.has_trained && theirs.ends_at != 0) NotifyLauncherOfChange();
  return true;
}

// Whether the job wants the machine of `node` back, which it does unless that has finished. This is
// asked when an unknown daemon answers at the address of `node`. It may be that machine after a
// restart, and is then called.
bool Job::Recalls(NodeId node) const {
  const auto found = others_.find(node);
  return is_launched() && (found == others_.end() || !found->second.has_finished);
}

// The daemons that answer, with their launches. Null: that daemon's record has not come yet.
std::map<NodeId, const Job::RemoteLaunch*> Job::Present() const {
  std::map<NodeId, const RemoteLaunch*> present;
  for (const auto& [node, peer] : context_->mesh().peers()) {
    if (peer.silent()) continue;
    const auto found = others_.find(node);
    present[node] = found == others_.end() ? nullptr : &found->second;
  }
  return present;
}

// --- how far the job is ---

// Records the runs that have started, and whether a replica of this machine has been in one.
void Job::RecordStartedRuns() {
  for (const auto& [run_id, run] : runs_) {
    if (!HasStartedTraining(*run)) continue;
    replicated_.AddStartedRun(run->key());
    if (!record_.has_trained && HasTrainedOn(*run, context_->self().node_id))
      replicated_.MarkTrained();
  }
  // Once the job has begun it survives a failed machine, unless its machines are fixed.
  if (has_begun() && !launch_.is_fixed) replicated_.ForgetFailure();
}

// Whether a reachable replica trains in `run`.
bool Job::Trains(const Run& run) const {
  return HasStartedTraining(run) && std::ranges::any_of(run.members(), [this](const auto& member) {
           return member.second.info.state != ReplicaState::kJoining &&
                  context_->IsReachable(member.second);
         });
}

bool Job::Trains() const {
  return std::ranges::any_of(runs_, [this](const auto& entry) { return Trains(*entry.second); });
}

// Whether an operator's stop has taken effect. A daemon that has never trained waits a little,
// because it may not know the living replicas yet.
bool Job::HasStopped() const {
  const bool is_sure =
      record_.has_trained || state_.is_over || context_->now() >= stop_received_at_ + kNewsDelayMax;
  return is_told_to_stop() && is_sure && !Trains();
}

// A job may have several runs, and an operator may stop only one of them. If another one trains on
// after the stopped ones have ended, the job as a whole has not stopped.
void Job::NoteTrainingBeyondStop() {
  if (!is_told_to_stop() || context_->now() < stop_received_at_ + kLastStepsTime) return;
  bool other_trains = false;
  for (const auto& [run_id, run] : runs_) {
    if (!Trains(*run)) continue;
    // Each shard of a sharded model has a run of its own, whose name has a suffix.
    const bool is_still_stopping = orders_.stopped_runs.contains(std::string(WithoutShard(run_id)));
    if (is_still_stopping) return;
    other_trains = true;
  }
  outlasts_stop_ = other_trains;
}

// Takes back the job's end if the others train on. A trainer may finish early, as one that only
// helps for an hour, and its machine may then join again.
void Job::ReopenIfTrainingGoesOn() {
  if (!ends()) return;
  const uint64_t progress = JobProgress(runs_);
  // The others may still take their last steps. Only progress beyond those counts.
  if (context_->now() < replicated_.end_received_at() + kLastStepsTime)
    last_steps_progress_ = progress;
  if (progress <= last_steps_progress_ || progress < record_.ends_at || !Trains()) return;
  replicated_.ForgetEnd();
}

}  // namespace weightmesh
