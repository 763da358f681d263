// Detects a replica that trains on while most of its run waits in a *consensus*, an exact average
// of the replicas' weights. Normally the highest step wins: replicas that lag skip steps, or take
// the leader's weights. So such a replica is flagged as *ahead*, and the others then neither read
// its weights nor follow its step.
//
// A replica that joins is flagged as *new* until an older replica has trained beside it. It is also
// ahead if it leaves the older ones behind meanwhile. A replica stops being ahead when it takes
// part in the consensus, when the run reaches its step or is gone, or after kHeadStartMax.
// TellHosts sends a changed flag to the other daemons.
//
// The owner calls Join once for a replica that joins, Trained after each published training step,
// Averages when a consensus begins to average, and Update on news of the others.
//
// own() is this replica's entry in the run. In an entry, `record` has the last published round and
// step, and the *lineage*, an id of weights that descend from one model. StepOf also counts the
// step of a consensus call. IsPresent means that a replica is in the run, and its daemon is not
// known to be dead. While this replica is ahead, run_step_ is the step at which the run has waited,
// and run_waited_at_ when it was last seen waiting. If the run trains beyond that step,
// has_run_gone_on_ makes the owner have the trainer join anew.
#include "daemon/core/consensus/head_start.h"

#include <algorithm>
#include <utility>
#include <vector>

#include "daemon/core/consensus/consensus_decision.h"

namespace weightmesh {
namespace {

// A joiner is ahead once it leads by this many rounds. In lockstep, replicas that train together
// are always fewer rounds apart.
constexpr uint64_t kRoundsOfHeadStart = 4;

// Whether the replica waits in a consensus: its call has not ended, and it has not finished
// averaging. Its step may be newer than the news of its call, and then shows that it has trained
// on.
bool WaitsInCall(const ReplicaInfo& info) {
  const ConsensusCall& call = info.attendance.call;
  return call.is_running() && AwaitsTree(info) && info.record.step <= call.step;
}

}  // namespace

// `returns`: the replica has been in the run before.
void HeadStart::Join(bool returns) {
  returns_ = returns;
  own().attendance.is_new = true;
}

// Also estimates the time until this replica's loop ends, at the step `stop` (0 if unknown). From
// that the others decide whether it is worth waiting for in a consensus.
void HeadStart::Trained(uint64_t stop) {
  ReplicaInfo& info = own();
  const StepRecord& record = info.record;
  if (record.step > record.previous_step) {
    const absl::Time before = std::exchange(stepped_at_, context_->now());
    const auto steps = static_cast<int64_t>(record.step - record.previous_step);
    if (before != absl::InfinitePast()) step_times_.Add((stepped_at_ - before) / steps);
    if (first_trained_step_ == 0) first_trained_step_ = record.step;
  }
  const auto steps_left = static_cast<int64_t>(stop - std::min(stop, record.step));
  info.attendance.time_to_stop =
      stop == 0 ? absl::InfiniteDuration() : steps_left * step_times_.Median();
  Update();
}

// The replica takes part in a mean that counts as `step`.
void HeadStart::Averages(uint64_t step) {
  // A trainer whose loop has ended at a later step keeps that step, so it stays ahead.
  Attendance& attendance = own().attendance;
  SetAhead(attendance.call.is_at_stop && attendance.call.step > step, step);
}

// The flag stays, so that nobody takes this replica's last step for training that the run lacks.
void HeadStart::Yield(uint64_t run_step) {
  SetAhead(true, run_step);
  has_yielded_ = true;
}

// Sets the flag, and records that the run is now seen at `run_step`. That restarts the time for
// kHeadStartMax.
void HeadStart::SetAhead(bool is_ahead, uint64_t run_step) {
  run_step_ = run_step;
  run_waited_at_ = context_->now();
  has_run_gone_on_ = false;
  if (std::exchange(own().attendance.is_ahead, is_ahead) != is_ahead) context_->TellHosts();
}

void HeadStart::Update() {
  // The flags mean nothing if the run counts no steps or this replica lacks its weights (lineage
  // 0), or if the run only copies data.
  if (own().record.lineage == 0 || run_->config().is_transfer || has_yielded_) return;
  if (own().attendance.is_new || is_ahead()) CompareWithRun();
  if (const std::optional<uint64_t> step = FindWaitingRun(); step.has_value()) {
    SetAhead(StepOf(own()) > *step, *step);
  }
  FollowRoundsOfOthers();
}

// The step at which most of the run waits in a consensus, if it does.
std::optional<uint64_t> HeadStart::FindWaitingRun() const {
  const auto waits = [](const auto& entry) {
    return IsPresent(entry.second) && WaitsInCall(entry.second.info);
  };
  if (std::ranges::none_of(run_->members(), waits)) return std::nullopt;
  std::vector<Attendee> attendees;
  for (const auto& [replica, member] : run_->members()) {
    if (!IsPresent(member)) continue;
    attendees.push_back({.info = &member.info, .calls = WaitsInCall(member.info)});
  }
  // It has a value if the callers are at least half of the run, and outnumber those that have
  // passed them.
  return StepOfWaitingRun(attendees);
}

// Compares this replica, which is new or ahead, with those that hold the run's model, and updates
// both flags.
void HeadStart::CompareWithRun() {
  ReplicaInfo& info = own();
  std::vector<uint64_t> steps;  // of the replicas that hold the run's model
  uint64_t newest_round = 0;
  size_t ahead_count = 0;
  bool others_are_resting = true;  // they have not trained since a consensus
  for (const auto& [replica, member] : run_->members()) {
    const ReplicaInfo& other = member.info;
    if (!IsPresent(member) || other.attendance.is_new) continue;
    ahead_count += other.attendance.is_ahead ? 1 : 0;
    // HasRunsWeights: it is neither ahead, nor so far behind that its weights are outdated.
    if (!HasRunsWeights(other) || other.record.lineage != info.record.lineage) continue;
    steps.push_back(other.record.step);
    // tree_ended_at is the last round of its last consensus.
    others_are_resting &= other.record.round <= Value(other.tree_ended_at);
    newest_round = std::max(newest_round, other.record.round);
  }
  const bool has_lapsed = is_ahead() && context_->now() >= run_waited_at_ + kHeadStartMax;
  // If the holders do not outnumber those that are ahead, there is no run left to defer to. Nor is
  // there if the run has stood still for kHeadStartMax, and so probably hangs.
  if (steps.size() <= ahead_count || has_lapsed) {
    info.attendance.is_new = false;
    return SetAhead(false, /*run_step=*/0);
  }
  std::ranges::sort(steps);
  // A replica is no longer new once an older one has reached the first step that it has trained.
  const bool has_trained = first_trained_step_ != 0;
  if (has_trained && steps.back() >= first_trained_step_ && !is_ahead()) {
    if (std::exchange(info.attendance.is_new, false)) context_->TellHosts();
  }
  if (is_ahead()) {
    // The run's step is the median of the holders' steps.
    const uint64_t median = steps[steps.size() / 2];
    has_run_gone_on_ = median > run_step_;
    if (median >= StepOf(info)) SetAhead(false, /*run_step=*/0);
    return;
  }
  // A replica that rejoins may just be much faster than the others, and would have to join again
  // and again. So it counts as ahead only if they have not trained since their last consensus.
  const bool may_just_be_faster = returns_ && !others_are_resting;
  // Only in lockstep, where each replica takes part in every round, do round numbers show a lead.
  const bool may_be_ahead =
      info.attendance.is_new && !may_just_be_faster && run_->config().mode == Mode::kLockstep;
  const bool has_left_them_behind =
      info.record.round >= newest_round + kRoundsOfHeadStart && info.record.step > steps.back();
  if (may_be_ahead && has_left_them_behind) SetAhead(true, steps.back());
}

// When the replicas that were ahead stop training, the run continues from their round number, so
// that they need not wait for it to catch up. The owner passes resumes_at_ to the trainer.
void HeadStart::FollowRoundsOfOthers() {
  const bool train_now = std::ranges::any_of(run_->members(), [](const auto& entry) {
    const ReplicaInfo& info = entry.second.info;
    return IsPresent(entry.second) && info.attendance.is_ahead && !WaitsInCall(info);
  });
  const bool have_just_stopped = others_train_ahead_ && !train_now;
  others_train_ahead_ = train_now;
  if (!have_just_stopped) return;
  if (Value(run_->newest_round()) >= Value(own().published_round) + kRoundsOfHeadStart) {
    resumes_at_ = run_->newest_round();
  }
}

}  // namespace weightmesh
