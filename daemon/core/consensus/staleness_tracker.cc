// Decides whether a local replica's weights still contain the training of its run, so that stale
// weights are neither averaged in nor saved as the run's model.
//
// standstill_->step() is the step up to which the weights hold the run's training. It is compared
// with the steps of the others, and StepsOfStandstill() or more count as far behind.
//
// - The weights are *outdated* if the replica waits in a *consensus* (an exact average, computed
//   along a *tree*) while living replicas train far beyond it.
// - If replicas that are now gone had trained or averaged without it, missed_step_ is the step that
//   they reached. Otherwise it is 0.
//
// In both cases the replica is *apart*: its model does not count as the run's. It is also apart if
// it trains on while the run waits in a consensus (it is *ahead*, which head_start_ decides), or
// after the run has ended (overrun_ decides that), or if its daemon reaches only a minority.
//
// Steps are compared within one *lineage*, the replicas that descend from the same model. A
// *census* counts how many of the run's replicas share a model. TellHosts sends a change to the
// other daemons.
//
// The owner calls Trained after each training step, and Update on news of the others. A consensus
// brings BeginConsensus, then Averages, and then Agreed, or StayedAlone if nobody has come.
//
// own() is this replica's entry in the run. In an entry, tree_ended_at is the last round of its
// last tree. agreed_round and agreed_step describe its last consensus with at least half of the
// run. is_new marks a replica that has just joined. IsPresent means that a replica is in the run,
// and its daemon is not known to be dead. standstill_->MissedSteps(s) tests whether these weights
// are far behind step s. context_->LeadOf(run).step is the step of the run's leading replica.
#include "daemon/core/consensus/staleness_tracker.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

// Whether the replica `gone` ended with a consensus in which none of the remaining replicas took
// part. They then lack the run's final model.
bool HasAgreedWithoutTheRest(const Run& run, const ReplicaInfo& gone) {
  // Only software in which a consensus may leave replicas out announces a key for its tree.
  const bool could_leave_out = gone.attendance.call.tree_key != 0;
  // A minority's tree is not recorded in agreed_round, and its result is not the run's model.
  const bool was_minority = could_leave_out &&
                            gone.attendance.call.state == ConsensusCall::State::kOver &&
                            gone.attendance.agreed_round < gone.tree_ended_at;
  if (was_minority) return false;
  // Its last act must have been a consensus, either by the tree or by gossip.
  const bool by_tree = gone.tree_ended_at != kNoRound && gone.tree_ended_at == gone.published_round;
  const bool by_gossip = gone.stops_after != kNoRound;  // the last round of such a consensus
  if (!by_tree && !by_gossip) return false;
  const auto took_part = [&](const auto& entry) {
    const ReplicaInfo& info = entry.second.info;
    // active_from is a joiner's first round, and kNoRound for a replica that has started the run.
    const bool has_joined_later = info.active_from > gone.published_round;
    if (!IsPresent(entry.second) || has_joined_later) return false;
    if (!by_tree) return true;  // gossip reaches all that were in the run
    const bool has_ended_tree = info.tree_ended_at >= gone.tree_ended_at;
    const bool is_recorded = gone.attendance.agreed_round == gone.tree_ended_at;
    if (could_leave_out && is_recorded) return has_ended_tree;
    // Otherwise the tree counts as one of all replicas. The exception is a joiner that has not
    // ended it, while `gone` has left in order: the tree may have ended before its members learnt
    // of that joiner.
    const bool is_joiner = info.active_from != kNoRound;
    const bool was_overlooked = is_joiner && !has_ended_tree && gone.state == ReplicaState::kLeft;
    return !was_overlooked;
  };
  return std::none_of(run.members().begin(), run.members().end(), took_part);
}

}  // namespace

// Returns the run's highest step if weights of `step` are far behind it, or predate its last
// consensus. Otherwise returns 0.
uint64_t FindMissedStep(const Run& run, uint64_t step) {
  uint64_t missed = 0;
  for (const auto& [replica, member] : run.members()) {
    const ReplicaInfo& info = member.info;
    const bool is_beyond = info.record.step >= step + StandstillWatch::kRoundsMin ||
                           info.attendance.agreed_step > step;
    if (is_beyond && !info.attendance.is_ahead) missed = std::max(missed, info.record.step);
  }
  return missed;
}

// `returns`: the replica has been in the run before.
void StalenessTracker::Join(bool returns) {
  head_start_.Join(returns);
  overrun_.Join();
}

// `stop` is the step at which the trainer's loop ends, or 0 if that is unknown.
void StalenessTracker::Trained(uint64_t stop) {
  head_start_.Trained(stop);
  overrun_.Trained(stop);
  overrun_.Update();
}

// `step` is 0 if the trainer counts no steps. Its weights then never become
// outdated by their step.
void StalenessTracker::BeginConsensus(uint64_t step, bool is_outdated) {
  knows_step_ = step != 0;
  standstill_->StepReached(step);
  own().is_outdated |= is_outdated;
}

// The step from which this replica's weights are too old to enter a mean. A trainer that calls
// early within its loop may do so again and again, and would hold the mean back each time. So its
// weights count only within a quarter of the usual distance.
uint64_t StalenessTracker::OutdatedAt(bool is_within_loop) const {
  if (!knows_step_) return UINT64_MAX;
  const uint64_t step = head_start_.is_ahead() ? head_start_.run_step() : standstill_->step();
  return step + standstill_->StepsOfStandstill() / (is_within_loop ? 4 : 1);
}

// The mean will count as `step`. call.outdated_at is what OutdatedAt gave when the trainer called.
void StalenessTracker::Averages(uint64_t step) {
  own().is_outdated = own().attendance.call.outdated_at <= step;
  head_start_.Averages(step);
}

// The weights are now those of the mean, whose last round was `last`. A minority's mean is not
// recorded as the run's consensus. Without a `decision` all replicas took part.
void StalenessTracker::Agreed(Round last, const std::optional<ConsensusDecision>& decision) {
  ReplicaInfo& info = own();
  const bool was_outdated = std::exchange(info.is_outdated, false);
  if (decision.has_value()) {
    standstill_->SetStep(decision->step);
    if (JudgeModel(decision->census) == ModelOf::kMinority) return StayedAlone();
    standstill_->ForgetPause();
  } else if (was_outdated) {  // the mean has brought it the others' training
    standstill_->StepReached(context_->LeadOf(*run_).step);
  }
  info.attendance.agreed_round = last;
  info.attendance.agreed_step = decision.has_value() ? decision->step : info.attendance.call.step;
  overrun_.Agreed(last, info.attendance.agreed_step);
}

// The call has ended without the run's mean. The weights are outdated if the run is far ahead.
void StalenessTracker::StayedAlone() {
  own().is_outdated = knows_step_ && standstill_->MissedSteps(context_->LeadOf(*run_).step);
}

// Whether more replicas are near this one's step than are far beyond it. Those far behind, new or
// outdated do not count. It is false if this replica's weights are already outdated.
bool StalenessTracker::HaveMostStayed() const {
  if (own().is_outdated) return false;
  const uint64_t near = standstill_->StepsOfStandstill();
  int stayed = 0;
  int gone_on = 0;
  for (const auto& [replica, member] : run_->members()) {
    if (!IsPresent(member)) continue;
    const uint64_t step = StepOf(member.info);
    if (member.info.attendance.is_new || member.info.is_outdated) continue;
    if (step + near <= standstill_->step()) continue;
    if (step < standstill_->step() + near) {
      ++stayed;
    } else {
      ++gone_on;
    }
  }
  return stayed > gone_on;
}

// Updates all verdicts. `waits`: this replica waits in a consensus for others that have not called.
void StalenessTracker::Update(bool waits) {
  ReplicaInfo& info = own();
  // Nothing can be judged if the run counts no steps or this replica lacks its weights (lineage 0),
  // or if the run only copies data.
  if (info.record.lineage == 0 || run_->config().is_transfer) return;
  head_start_.Update();
  overrun_.Update();
  // The run has resumed training without this replica, which was ahead. Its weights hold the run's
  // training only up to the step at which they parted.
  if (waits && head_start_.must_yield()) {
    standstill_->SetStep(head_start_.run_step());
    ConsensusCall& call = info.attendance.call;
    if (call.outdated_at != OutdatedAt()) {
      call.outdated_at = OutdatedAt();
      context_->TellHosts();
    }
  }
  // Find the highest steps of the replicas that descend from the same model, present and gone.
  uint64_t highest_present_step = 0;
  const ReplicaInfo* gone = nullptr;  // the one with the highest step
  for (const auto& [replica, member] : run_->members()) {
    if (member.info.record.lineage != info.record.lineage) continue;
    if (member.info.attendance.is_ahead) continue;
    const StepRecord& record = member.info.record;
    if (IsPresent(member)) {
      highest_present_step = std::max(highest_present_step, record.step);
    } else if (gone == nullptr || record.step > gone->record.step) {
      gone = &member.info;
    }
  }
  const bool is_behind = standstill_->MissedSteps(highest_present_step);
  if (!is_behind && gone != nullptr &&
      (standstill_->MissedSteps(gone->record.step) || HasAgreedWithoutTheRest(*run_, *gone))) {
    missed_step_ = gone->record.step;
  }
  // The loss is made up for once the rest has trained clearly further. The margin is there because
  // those that are gone may have taken steps after their last report.
  if (highest_present_step >= missed_step_ + standstill_->StepsOfStandstill()) missed_step_ = 0;
  UpdateOutdated(waits, is_behind, highest_present_step);
}

// Weights become outdated only while the replica waits in a consensus, and not if most of the run
// waits with it. They stay outdated while it is far behind `highest_present_step`.
void StalenessTracker::UpdateOutdated(bool waits, bool is_behind, uint64_t highest_present_step) {
  ReplicaInfo& info = own();
  const auto waits_with_most = [&] {
    return info.attendance.call.is_running() && HaveMostStayed();
  };
  const auto is_left_waiting = [&] { return waits && knows_step_ && !waits_with_most(); };
  const bool is_outdated = is_behind && (info.is_outdated || is_left_waiting());
  if (info.is_outdated == is_outdated) return;
  info.is_outdated = is_outdated;
  context_->TellHosts();
  if (!is_outdated) return;
  context_->Emit(Log{LogLevel::kInfo,
                     absl::StrCat("replica ", info.name, " of run ", run_->run_id(),
                                  " waits in a consensus, and others have trained on to step ",
                                  highest_present_step, ": it will get their weights")});
}

// Zero holders say that the weights lack the run's training. Otherwise survivors() counts the
// replicas that this daemon reaches, against all that may still train.
Census StalenessTracker::census() const {
  if (run_->config().is_transfer) return {};
  const bool lacks_model = is_outdated() || missed_step_ != 0 || overrun_.overruns();
  return lacks_model ? Census{.holders = 0, .replicas = std::max(run_->live_replicas(), 1U)}
                     : run_->survivors();
}

bool StalenessTracker::is_apart() const {
  return head_start_.is_ahead() || JudgeModel(census()) == ModelOf::kMinority;
}

// Another replica that waits in a consensus with outdated weights, or null.
const ReplicaInfo* StalenessTracker::FindWaiter() const {
  for (const auto& [replica, member] : run_->members()) {
    const ReplicaInfo& info = member.info;
    const bool waits = info.is_outdated && AwaitsTree(info) && TakesPart(info.state);
    if (waits && !member.host_gone && replica != replica_) return &info;
  }
  return nullptr;
}

}  // namespace weightmesh
