// Keeps the record of the job that `weightmesh run` has started on this machine (job.h): its
// identity, its runs, and whether it has finished or failed. The record is merged with those in
// other daemons' syncs, and each change is reported to the launcher.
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
// A newcomer learns of a finish from one daemon, and of living replicas from their own daemons.
constexpr absl::Duration kNewsDelayMax = absl::Seconds(2);
// How long a daemon waits at most until all others know how its launch ended.
constexpr absl::Duration kLingerAfterEnd = absl::Seconds(2);
// Machines that were started together with the first one have called it within this time.
constexpr absl::Duration kLingerAfterFailure = absl::Seconds(3);
// A supervisor starts a failed launch again within this time.
constexpr absl::Duration kLostMachineAwaited = absl::Seconds(15);
// The age of a failure is wrong by the delays of the messages that have carried it.
constexpr absl::Duration kAgeError = absl::Milliseconds(500);

// Whether the launch of `next` comes after the job of `job`. REQUIRES: their ids differ.
// Only a first machine draws an id. If the job's own has finished, another id is that of a new job.
bool Follows(const JobRecord& next, const JobRecord& job) {
  if (job.first_node_has_finished && next.id != 0) return true;
  return job.finished.contains(next.machine) || job.finished.contains(next.first_node);
}

template <typename T>
void AddUpTo(size_t size_max, const std::set<T>& more, std::set<T>* all) {
  for (const T& each : more) {
    if (all->size() < size_max) all->insert(each);
  }
}

bool IsTraining(const Run& run) { return run.started() && !run.config().is_transfer; }

// How far the replicas of `run` have come, or only those on `node`.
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
  if (!launch.opens || record_.id != 0) return;
  record_.id = context->self().session;
  record_.first_node = launch.machine;
  record_.replicas = launch.replicas;
}

// --- the launcher ---

void Job::LaunchChanged(Launch launch) {
  if (!is_launched()) return;
  // The job goes on without an evicted machine, which may come back to it when it is admitted.
  if (state_.is_evicted) launch.has_finished = false;
  NoteRuns();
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
  if (launch.failure != launch_.failure && record_.failure.empty()) {
    record_.failure = launch.failure;
    record_.failed_machine = launch_.machine;
    failed_at_ = context_->now();
  }
  launch_ = launch;
  record_.trainers = launch.trainers;
  changed_at_ = context_->now();
  std::set<NodeId> all;
  for (auto& [node, other] : others_) {
    other.knows_all = false;
    all.insert(node);
  }
  context_->mesh().SpreadNews([&all] { return all; });
  Tick();
}

void Job::Tick() {
  if (!is_launched()) return;
  std::erase_if(
      others_, [this](const auto& entry) { return context_->mesh().Find(entry.first) == nullptr; });
  NoteRuns();
  ReopenIfTrainingGoesOn();
  NoteTrainingBeyondStop();
  WarnOfOtherRuns();
  NotifyLauncherOfChange();
}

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

void Job::NotifyLauncherOfChange() {
  const std::map<NodeId, const Other*> present = Present();
  const bool seems_over = record_.ends_at != 0 && !Trains();
  state_.is_over =
      seems_over && (record_.has_trained || context_->now() >= end_received_at_ + kNewsDelayMax);
  const bool has_peer_record =
      std::ranges::any_of(present, [](const auto& entry) { return entry.second != nullptr; });
  state_.has_met = state_.is_over || (has_peer_record && !seems_over);
  state_.awaits_next_job &= !has_peer_record && !launch_.opens;
  state_.first_node_is_lost = record_.id != 0 && !launch_.opens &&
                              !record_.first_node_has_finished &&
                              std::ranges::none_of(present, [](const auto& entry) {
                                return entry.second != nullptr && entry.second->opens;
                              });
  state_.is_stopped = orders_.trainer_stops || HasStopped();
  state_.is_evicted = orders_.is_evicted;
  state_.hopeless = WhyHopeless();
  state_.record = record_;
  if (state_ == sent_state_) return;
  sent_state_ = state_;
  context_->Emit(NotifyLauncher{state_});
}

bool Job::MustStay() {
  if (!is_launched()) return false;
  NotifyLauncherOfChange();
  const absl::Duration since_end = context_->now() - changed_at_;
  const bool all_know = std::ranges::all_of(Present(), [](const auto& entry) {
    return entry.second != nullptr && (entry.second->machine == 0 || entry.second->knows_all);
  });
  const bool others_may_call = launch_.opens && !has_begun() && !launch_.failure.empty() &&
                               others_.size() + 1 < launch_.replicas;
  const bool awaits_lost = launch_.has_finished && record_.ends_at != 0 && AwaitsLostMachine();
  state_.awaits_lost |= awaits_lost;
  return awaits_lost || (!all_know && since_end < kLingerAfterEnd) ||
         (others_may_call && since_end < kLingerAfterFailure);
}

// Whether a launch was lost a moment ago, and no later one of its machine has come.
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

bool Job::Admit(const SyncMessage& message) {
  if (!is_launched() || message.self.node_id == context_->self().node_id) return true;
  const JobRecord& theirs = message.job;
  if (theirs.machine == 0) {
    others_[message.self.node_id] = {};
    return true;
  }
  if (theirs.id != record_.id) {
    state_.awaits_next_job |= Follows(record_, theirs);
    if (Follows(record_, theirs) || Follows(theirs, record_)) return false;
    MergeIdentity(theirs);
  }
  AddUpTo(kJobRunsMax, theirs.runs, &record_.runs);
  MergeEnd(theirs);
  MergeFailure(theirs, message.uptime);
  // A first machine that restarts begins a second job unless it is called within seconds.
  if (theirs.opens) context_->mesh().KeepCalling(message.self.node_id);
  if (record_.first_node_has_finished) context_->mesh().KeepCalling({});
  const bool knows_end =
      theirs.ends_at >= record_.ends_at &&
      theirs.finished.contains(launch_.machine) == record_.finished.contains(launch_.machine);
  others_[message.self.node_id] = {
      .machine = theirs.machine,
      .opens = theirs.opens,
      .trainers = theirs.trainers,
      .has_trained = theirs.has_trained,
      .has_finished = theirs.trainers == 0 && theirs.finished.contains(theirs.machine),
      .knows_all = knows_end && (record_.failure.empty() || !theirs.failure.empty())};
  // The sender may leave before the next tick.
  if (record_.has_trained && theirs.ends_at != 0) NotifyLauncherOfChange();
  return true;
}

// The identity of a job that has begun wins, so a first machine that returns takes the earlier one.
void Job::MergeIdentity(const JobRecord& theirs) {
  const auto rank = [](const JobRecord& record) {
    return std::tuple(record.id == 0, record.runs.empty(), record.id);
  };
  if (rank(record_) < rank(theirs)) return;
  record_.id = theirs.id;
  record_.first_node = theirs.first_node;
  record_.replicas = theirs.replicas;
}

void Job::MergeEnd(const JobRecord& theirs) {
  record_.first_node_has_finished |= theirs.first_node_has_finished;
  if (theirs.ends_at <= outdated_end_) return;
  MarkEnd(theirs.ends_at);
  AddUpTo(kFinishedMachinesMax, theirs.finished, &record_.finished);
}

void Job::MarkEnd(uint64_t ends_at) {
  if (ends_at <= record_.ends_at) return;
  record_.ends_at = ends_at;
  end_received_at_ = context_->now();
}

// A failure holds until its machine has started again.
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

void Job::ForgetFailure() {
  if (record_.failure.empty()) return;
  record_.failure.clear();
  record_.failed_machine = 0;
  forgotten_failure_at_ = failed_at_;
}

bool Job::Recalls(NodeId node) const {
  const auto found = others_.find(node);
  return is_launched() && (found == others_.end() || !found->second.has_finished);
}

std::map<NodeId, const Job::Other*> Job::Present() const {
  std::map<NodeId, const Other*> present;
  for (const auto& [node, peer] : context_->mesh().peers()) {
    if (peer.silent()) continue;
    const auto found = others_.find(node);
    present[node] = found == others_.end() ? nullptr : &found->second;
  }
  return present;
}

// --- how far the job is ---

void Job::NoteRuns() {
  for (const auto& [run_id, run] : runs_) {
    if (!IsTraining(*run)) continue;
    AddUpTo(kJobRunsMax, {run->key()}, &record_.runs);
    record_.has_trained =
        record_.has_trained || std::ranges::any_of(run->members(), [this](const auto& entry) {
          const Member& member = entry.second;
          const bool has_joined = member.info.active_from != kNoRound;
          return member.node == context_->self().node_id &&
                 (has_joined || TakesPart(member.info.state) || member.info.record.lineage != 0 ||
                  member.info.state == ReplicaState::kLeft);
        });
  }
  if (has_begun() && !launch_.is_fixed) ForgetFailure();
}

bool Job::Trains(const Run& run) const {
  return IsTraining(run) && std::ranges::any_of(run.members(), [this](const auto& member) {
           return member.second.info.state != ReplicaState::kJoining &&
                  context_->IsReachable(member.second);
         });
}

bool Job::Trains() const {
  return std::ranges::any_of(runs_, [this](const auto& entry) { return Trains(*entry.second); });
}

bool Job::HasStopped() const {
  const bool is_sure =
      record_.has_trained || state_.is_over || context_->now() >= stop_received_at_ + kNewsDelayMax;
  return is_told_to_stop() && is_sure && !Trains();
}

// A job may have several runs, and an operator may stop only one of them.
void Job::NoteTrainingBeyondStop() {
  if (!is_told_to_stop() || context_->now() < stop_received_at_ + kLastStepsTime) return;
  bool other_trains = false;
  for (const auto& [run_id, run] : runs_) {
    if (!Trains(*run)) continue;
    if (orders_.stopped_runs.contains(std::string(WithoutShard(run_id)))) return;
    other_trains = true;
  }
  outlasts_stop_ = other_trains;
}

// A trainer may finish early, as one that helps for an hour. Its machine may then join again.
void Job::ReopenIfTrainingGoesOn() {
  if (record_.ends_at == 0) return;
  uint64_t progress = 0;
  for (const auto& [run_id, run] : runs_) {
    if (IsTraining(*run)) progress = std::max(progress, Progress(*run));
  }
  if (context_->now() < end_received_at_ + kLastStepsTime) reached_ = progress;
  if (progress <= reached_ || progress < record_.ends_at || !Trains()) return;
  outdated_end_ = std::exchange(record_.ends_at, 0);
  record_.finished.clear();
}

}  // namespace weightmesh
