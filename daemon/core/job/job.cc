// Keeps this daemon's record of its job: the job's id, its runs, and whether it has finished or
// failed. A *launch* is one execution of `weightmesh run` on one machine, and a *job* is all
// launches that train together. Its *first machine* (the one that `opens`) draws the id.
//
// Nobody coordinates. The daemons merge each other's records, which arrive in every *sync* (their
// status message), and each reports changes to its own launcher. The rules are:
//
// - Records with different ids are of one job, as after a restart, unless one job has finished.
// - The job ends when a trainer finishes. If the others train on, it is open again.
// - A failure holds until its machine starts again.
// - An operator's stop applies to the whole job, unless another run of it trains on.
//
// The daemon calls LaunchChanged, Admit and Steer as news comes from its launcher, other daemons
// and operators, and Tick on a timer. Before it exits, it polls MustStay until that is false.
// Without a launcher (machine 0, so !is_launched()) these do nothing. The state is:
//
// - launch_: the own launcher's last report. is_fixed means that no machine can be replaced or
//   restarted, as under Slurm.
// - record_: what other daemons are told. `runs` has the runs that have started, and the job *has
//   begun* once there is one. ends_at is one more than the step at which a trainer has finished, or
//   0. `finished` has the machines whose launches have ended there. has_trained says that this
//   machine has been in a started run. first_node is the first machine.
// - others_: each other daemon's launch. knows_our_end says that it has heard how this launch
// ended.
// - state_: what the own launcher is told. orders_: what operators have asked for.
#include "daemon/core/job/job.h"

#include <algorithm>
#include <tuple>
#include <utility>

#include "daemon/core/steering/orders.h"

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
// A failure's age is wrong by the delays of the messages that have carried it, up to about this.
constexpr absl::Duration kAgeError = absl::Milliseconds(500);

// Whether the launch of `next` belongs to a later job than `job`, which has finished. Only a first
// machine draws an id, so after that of `job` has finished, another id is that of a new job.
// REQUIRES: their ids differ.
bool IsOfLaterJob(const JobRecord& next, const JobRecord& job) {
  if (job.first_node_has_finished && next.id != 0) return true;
  return job.finished.contains(next.machine) || job.finished.contains(next.first_node);
}

// Adds `more` to `all`, as far as its size limit allows.
template <typename T>
void AddUpTo(size_t size_max, const std::set<T>& more, std::set<T>* all) {
  for (const T& each : more) {
    if (all->size() < size_max) all->insert(each);
  }
}

// Whether the run has started and trains a model. Some runs only serve to copy data.
bool IsTraining(const Run& run) { return run.started() && !run.config().is_transfer; }

// The highest step of the replicas of `run`, or only of those on `node`. For a run that counts no
// steps it is the newest gossip round.
uint64_t Progress(const Run& run, NodeId node = {}) {
  if (!run.config().counts_steps) return Value(run.newest_round());
  uint64_t step = 0;
  for (const auto& [id, member] : run.members()) {
    if (node.IsZero() || member.node == node) step = std::max(step, member.info.record.step);
  }
  return step;
}

}  // namespace

Job::Job(const Launch& launch, NodeContext* context, const RunTable* runs)
    : context_(context),
      runs_(*runs),
      started_at_(context->now()),
      launch_(launch),
      record_(launch.known),
      end_received_at_(started_at_),
      failed_at_(started_at_) {
  record_.machine = launch.machine;
  record_.opens = launch.opens;
  record_.trainers = launch.trainers;
  record_.failure_age = {};
  // The first machine draws the job's id, unless its previous daemon has left one.
  if (!launch.opens || record_.id != 0) return;
  record_.id = context->self().session;  // unique to this process
  record_.first_node = launch.machine;
  record_.replicas = launch.replicas;
}

// --- the launcher ---

void Job::LaunchChanged(Launch launch) {
  if (!is_launched()) return;
  // The job goes on without an evicted machine, which may come back to it when it is admitted.
  if (state_.is_evicted) launch.has_finished = false;
  RecordStartedRuns();
  // A trainer has just finished here, so the job ends at this machine's step.
  if (record_.has_trained && launch.trainers_finished > launch_.trainers_finished) {
    uint64_t progress = 0;
    for (const auto& [run_id, run] : runs_) {
      if (IsTraining(*run)) progress = std::max(progress, Progress(*run, context_->self().node_id));
    }
    MarkEnd(progress + 1);
  }
  if (launch.has_finished && record_.ends_at != 0) {
    AddUpTo(kFinishedMachinesMax, {launch_.machine}, &record_.finished);
  }
  record_.first_node_has_finished |= launch.has_finished && launch_.opens && has_begun();
  // Only the first failure is kept.
  if (launch.failure != launch_.failure && record_.failure.empty()) {
    record_.failure = launch.failure;
    record_.failed_machine = launch_.machine;
    failed_at_ = context_->now();
  }
  launch_ = launch;
  record_.trainers = launch.trainers;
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
  if (orders.stopped_runs != orders_.stopped_runs) {
    stop_received_at_ = context_->now();
    outlasts_stop_ = false;
  } else if (orders.trainer_stops == orders_.trainer_stops &&
             orders.is_evicted == orders_.is_evicted) {
    return;
  }
  orders_ = std::move(orders);
  NotifyLauncherOfChange();
}

// Derives the JobState for the launcher, and sends it if it has changed.
void Job::NotifyLauncherOfChange() {
  const std::map<NodeId, const RemoteLaunch*> present = Present();
  const bool seems_over = record_.ends_at != 0 && !Trains();
  state_.is_over =
      seems_over && (record_.has_trained || context_->now() >= end_received_at_ + kNewsDelayMax);
  const bool has_peer_record =
      std::ranges::any_of(present, [](const auto& entry) { return entry.second != nullptr; });
  // has_met tells the launcher that this daemon knows whether the job is over. awaits_next_job,
  // which Admit sets, says that it has found only a job that this machine has already finished.
  state_.has_met = state_.is_over || (has_peer_record && !seems_over);
  state_.awaits_next_job &= !has_peer_record && !launch_.opens;
  const bool first_node_answers = std::ranges::any_of(
      present, [](const auto& entry) { return entry.second != nullptr && entry.second->opens; });
  state_.first_node_is_lost =
      record_.id != 0 && !launch_.opens && !record_.first_node_has_finished && !first_node_answers;
  state_.is_stopped = orders_.trainer_stops || HasStopped();
  state_.is_evicted = orders_.is_evicted;
  state_.hopeless = WhyHopeless();
  state_.record = record_;
  if (state_ == sent_state_) return;
  sent_state_ = state_;
  context_->Emit(NotifyLauncher{state_});
}

// The daemon delays its exit for three reasons: a lost machine may return, some daemons have not
// confirmed how this launch ended, or machines may still call a first machine that has failed.
bool Job::MustStay() {
  if (!is_launched()) return false;
  NotifyLauncherOfChange();
  const absl::Duration since_end = context_->now() - changed_at_;
  const bool all_know = std::ranges::all_of(Present(), [](const auto& entry) {
    return entry.second != nullptr && (entry.second->machine == 0 || entry.second->knows_our_end);
  });
  const bool others_may_call = launch_.opens && !has_begun() && !launch_.failure.empty() &&
                               others_.size() + 1 < launch_.replicas;
  const bool awaits_lost = launch_.has_finished && record_.ends_at != 0 && AwaitsLostMachine();
  state_.awaits_lost |= awaits_lost;
  return awaits_lost || (!all_know && since_end < kLingerAfterEnd) ||
         (others_may_call && since_end < kLingerAfterFailure);
}

// Whether another machine fell silent a moment ago without having finished, and may be started
// again. That never happens with a fixed set of machines, as under Slurm.
bool Job::AwaitsLostMachine() const {
  if (launch_.is_fixed) return false;
  return std::ranges::any_of(others_, [this](const auto& entry) {
    const Peer* peer = context_->mesh().Find(entry.first);
    const MachineId machine = entry.second.machine;
    if (machine == 0 || peer == nullptr || !peer->silent()) return false;
    return context_->now() < peer->silence->since + kLostMachineAwaited &&
           !record_.finished.contains(machine);
  });
}

// --- other daemons ---

JobRecord Job::Record() const {
  JobRecord record = record_;
  if (!record.failure.empty()) record.failure_age = context_->now() - failed_at_;
  return record;
}

// Merges the sender's record into this one. Returns false if the sender is of another job.
bool Job::Admit(const SyncMessage& message) {
  if (!is_launched() || message.self.node_id == context_->self().node_id) return true;
  const JobRecord& theirs = message.job;
  if (theirs.machine == 0) {  // the sender has no launcher
    others_[message.self.node_id] = {};
    return true;
  }
  if (theirs.id != record_.id) {
    state_.awaits_next_job |= IsOfLaterJob(record_, theirs);
    if (IsOfLaterJob(record_, theirs) || IsOfLaterJob(theirs, record_)) return false;
    MergeIdentity(theirs);
  }
  AddUpTo(kJobRunsMax, theirs.runs, &record_.runs);
  MergeEnd(theirs);
  MergeFailure(theirs, message.uptime);
  // A first machine that restarts would begin a second job unless it is called within seconds. So
  // its address is called regularly, until it has finished.
  if (theirs.opens) context_->mesh().KeepCalling(message.self.node_id);
  if (record_.first_node_has_finished) context_->mesh().KeepCalling({});  // zero: nobody
  // Their record shows whether they have received how this launch ended.
  const bool knows_end =
      theirs.ends_at >= record_.ends_at &&
      theirs.finished.contains(launch_.machine) == record_.finished.contains(launch_.machine);
  others_[message.self.node_id] = {
      .machine = theirs.machine,
      .opens = theirs.opens,
      .trainers = theirs.trainers,
      .has_trained = theirs.has_trained,
      .has_finished = theirs.trainers == 0 && theirs.finished.contains(theirs.machine),
      .knows_our_end = knows_end && (record_.failure.empty() || !theirs.failure.empty())};
  // The sender may leave before the next tick.
  if (record_.has_trained && theirs.ends_at != 0) NotifyLauncherOfChange();
  return true;
}

// Both records are of one job, so they must settle on one id. That of a job that has begun wins, so
// a first machine that restarts takes its earlier id again. Otherwise the lower one wins.
void Job::MergeIdentity(const JobRecord& theirs) {
  const auto preference = [](const JobRecord& record) {
    return std::tuple(record.id == 0, record.runs.empty(), record.id);
  };
  if (preference(record_) < preference(theirs)) return;
  record_.id = theirs.id;
  record_.first_node = theirs.first_node;
  record_.replicas = theirs.replicas;
}

void Job::MergeEnd(const JobRecord& theirs) {
  record_.first_node_has_finished |= theirs.first_node_has_finished;
  // An end that this daemon has already seen the others train beyond is old news.
  if (theirs.ends_at <= outdated_end_) return;
  MarkEnd(theirs.ends_at);
  AddUpTo(kFinishedMachinesMax, theirs.finished, &record_.finished);
}

// Records the job's end, unless a later one is known.
void Job::MarkEnd(uint64_t ends_at) {
  if (ends_at <= record_.ends_at) return;
  record_.ends_at = ends_at;
  end_received_at_ = context_->now();
}

// Takes over a failure that the sender knows, unless it is old news or from an earlier launch of
// this machine. Forgets the failure if the sender is the failed machine, and has started since.
void Job::MergeFailure(const JobRecord& theirs, absl::Duration uptime) {
  const absl::Time now = context_->now();
  const absl::Time failed_at = now - theirs.failure_age;
  const bool is_own_past = theirs.failed_machine == launch_.machine && failed_at < started_at_;
  const bool is_news = failed_at > forgotten_failure_at_ + kAgeError && !is_own_past;
  if (record_.failure.empty() && !theirs.failure.empty() && is_news) {
    record_.failure = theirs.failure;
    record_.failed_machine = theirs.failed_machine;
    failed_at_ = failed_at;
  }
  if (theirs.machine == record_.failed_machine && now - uptime > failed_at_) ForgetFailure();
}

// The time is remembered, so that other daemons' records cannot bring this failure back.
void Job::ForgetFailure() {
  if (record_.failure.empty()) return;
  record_.failure.clear();
  record_.failed_machine = 0;
  forgotten_failure_at_ = failed_at_;
}

// Whether another daemon that answers at the address of `node` may be the same machine, started
// again. A machine that has finished is not expected back.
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
    if (!IsTraining(*run)) continue;
    AddUpTo(kJobRunsMax, {run->key()}, &record_.runs);
    record_.has_trained =
        record_.has_trained || std::ranges::any_of(run->members(), [this](const auto& entry) {
          const Member& member = entry.second;
          // Any of these shows that the replica has got past waiting: it has a first round, trains,
          // has the run's weights, or has left in order.
          const bool has_joined = member.info.active_from != kNoRound;
          return member.node == context_->self().node_id &&
                 (has_joined || TakesPart(member.info.state) || member.info.record.lineage != 0 ||
                  member.info.state == ReplicaState::kLeft);
        });
  }
  // Once the job has begun it survives a failed machine, unless its machines are fixed.
  if (has_begun() && !launch_.is_fixed) ForgetFailure();
}

// Whether a reachable replica trains in `run`.
bool Job::Trains(const Run& run) const {
  return IsTraining(run) && std::ranges::any_of(run.members(), [this](const auto& member) {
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
  // is_told_to_stop: some run was stopped, and outlasts_stop_ is not set.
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
    if (orders_.stopped_runs.contains(std::string(WithoutShard(run_id)))) return;
    other_trains = true;
  }
  outlasts_stop_ = other_trains;
}

// Takes back the job's end if the others train on. A trainer may finish early, as one that only
// helps for an hour, and its machine may then join again.
void Job::ReopenIfTrainingGoesOn() {
  if (record_.ends_at == 0) return;
  uint64_t progress = 0;
  for (const auto& [run_id, run] : runs_) {
    if (IsTraining(*run)) progress = std::max(progress, Progress(*run));
  }
  // last_steps_progress_ is how far the others came with their last steps. Only progress beyond
  // that counts.
  if (context_->now() < end_received_at_ + kLastStepsTime) last_steps_progress_ = progress;
  if (progress <= last_steps_progress_ || progress < record_.ends_at || !Trains()) return;
  outdated_end_ = std::exchange(record_.ends_at, 0);
  record_.finished.clear();
}

}  // namespace weightmesh
