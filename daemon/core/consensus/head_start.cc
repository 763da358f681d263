// Detects a replica that trains on while most of its run waits in a consensus, and marks it as
// *ahead*, so that the others neither read its weights nor jump to its step. head_start.h lists how
// that state begins and ends.
#include "daemon/core/consensus/head_start.h"

#include <algorithm>
#include <utility>
#include <vector>

#include "daemon/core/run/consensus_decision.h"

namespace weightmesh {
namespace {

// A joiner is ahead once it leads by this many rounds. In lockstep, replicas that train together
// are always fewer rounds apart.
constexpr uint64_t kRoundsOfHeadStart = 4;

// Whether the replica waits in a consensus. Its step may be newer than the news of its call, and
// then shows that it has trained on.
bool WaitsInCall(const ReplicaInfo& info) {
  const ConsensusCall& call = info.attendance.call;
  return call.is_running() && AwaitsTree(info) && info.record.step <= call.step;
}

}  // namespace

void HeadStart::Join(bool returns) {
  returns_ = returns;
  own().attendance.is_new = true;
}

void HeadStart::Trained(uint64_t stop) {
  ReplicaInfo& info = own();
  const StepRecord& record = info.record;
  if (record.step > record.previous_step) {
    const absl::Time before = std::exchange(stepped_at_, context_->now());
    const auto steps = static_cast<int64_t>(record.step - record.previous_step);
    if (before != absl::InfinitePast()) step_times_.Add((stepped_at_ - before) / steps);
    if (first_step_ == 0) first_step_ = record.step;
  }
  const auto steps_left = static_cast<int64_t>(stop - std::min(stop, record.step));
  info.attendance.time_to_stop =
      stop == 0 ? absl::InfiniteDuration() : steps_left * step_times_.Median();
  Update();
}

void HeadStart::Averages(uint64_t step) {
  Attendance& attendance = own().attendance;
  SetAhead(attendance.call.is_at_stop && attendance.call.step > step, step);
}

void HeadStart::SetAhead(bool is_ahead, uint64_t run_step) {
  run_step_ = run_step;
  run_waited_at_ = context_->now();
  has_run_gone_on_ = false;
  if (std::exchange(own().attendance.is_ahead, is_ahead) != is_ahead) context_->TellHosts();
}

void HeadStart::Update() {
  if (own().record.lineage == 0 || run_->config().is_transfer) return;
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
    if (!member.info.knows_meetings) return std::nullopt;
    attendees.push_back({&member.info, WaitsInCall(member.info)});
  }
  return StepOfWaitingRun(attendees);
}

// Compares a new or ahead replica with those that hold the run's model, and updates both marks. One
// that rejoins may just be much faster than the others, and would have to join again and again. So
// it counts as ahead only if the others have not trained since their last consensus.
void HeadStart::CompareWithRun() {
  ReplicaInfo& info = own();
  std::vector<uint64_t> steps;  // of the replicas that hold the run's model
  uint64_t newest_round = 0;
  size_t ahead = 0;
  bool rests = true;  // they have not trained since a consensus
  for (const auto& [replica, member] : run_->members()) {
    const ReplicaInfo& other = member.info;
    if (!IsPresent(member) || other.attendance.is_new || !other.knows_meetings) continue;
    ahead += other.attendance.is_ahead ? 1 : 0;
    if (!HasRunsWeights(other) || other.record.lineage != info.record.lineage) continue;
    steps.push_back(other.record.step);
    rests &= other.record.round <= Value(other.tree_ended_at);
    newest_round = std::max(newest_round, other.record.round);
  }
  const bool has_lapsed = is_ahead() && context_->now() >= run_waited_at_ + kHeadStartMax;
  if (steps.size() <= ahead || has_lapsed) {
    info.attendance.is_new = false;
    return SetAhead(false, 0);
  }
  std::ranges::sort(steps);
  if (first_step_ != 0 && steps.back() >= first_step_ && !is_ahead()) {
    if (std::exchange(info.attendance.is_new, false)) context_->TellHosts();
  }
  if (is_ahead()) {
    const uint64_t median = steps[steps.size() / 2];
    has_run_gone_on_ = median > run_step_;
    if (median >= StepOf(info)) SetAhead(false, 0);
  } else if (info.attendance.is_new && (!returns_ || rests) &&
             run_->config().mode == Mode::kLockstep &&
             info.record.round >= newest_round + kRoundsOfHeadStart &&
             info.record.step > steps.back()) {
    SetAhead(true, steps.back());
  }
}

// When the replicas that were ahead stop training, the run continues from their round number.
void HeadStart::FollowRoundsOfOthers() {
  const bool train = std::ranges::any_of(run_->members(), [](const auto& entry) {
    const ReplicaInfo& info = entry.second.info;
    return IsPresent(entry.second) && info.attendance.is_ahead && !WaitsInCall(info);
  });
  if (!std::exchange(others_train_ahead_, train) || train) return;
  if (Value(run_->newest_round()) >= Value(own().published_round) + kRoundsOfHeadStart) {
    resumes_at_ = run_->newest_round();
  }
}

}  // namespace weightmesh
