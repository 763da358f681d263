// The part of LocalReplica (local_replica.h) for runs that count training steps. It records the
// replica's step and the *lineage* of its weights. If another lineage leads, or the replica is too
// far behind or ahead, it cuts the trainer off, which then rejoins and takes the run's weights.
#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/replica/local_replica.h"
#include "daemon/core/run/lead.h"

namespace weightmesh {

void LocalReplica::TakeWeightsOf(uint64_t lineage, const Newcomer& own) {
  lineage_ = lineage;
  newcomer_ = own;
  staleness_.Join(/*returns=*/own.lineage != 0);
}

void LocalReplica::KeepWeights(uint64_t lineage, uint64_t step) {
  lineage_ = lineage;
  run_->Find(replica_)->info.record = {lineage, /*round=*/0, step, step};
  page_.keeps_weights = true;
}

// After a change of lineage the trainer compares this count with its former run. So replicas that
// have left, or that no daemon has claimed, must not count.
uint32_t LocalReplica::CountReplicas() const {
  const bool has_changed = newcomer_.lineage != 0 && newcomer_.lineage != lineage_;
  if (!has_changed && !page_.keeps_weights) return run_->live_replicas();
  return std::ranges::count_if(run_->members(), [this](const auto& entry) {
    const Member& member = entry.second;
    return IsPresent(member) && !member.node.IsZero() &&
           member.info.active_from <= Next(run_->newest_round());
  });
}

// Cuts the trainer off if the weights that lead the run are no longer those that it has or copies.
void LocalReplica::FollowLead() {
  if (TakesPart(state_) && started() && !gone_) UpdateStaleness();
  if (lineage_ == 0 || !started() || !IsLive(state_) || leaving_ || is_cut_off()) return;
  // Until it takes part, a replica that keeps its weights is no holder.
  if (page_.keeps_weights && state_ == ReplicaState::kJoining) return;
  const Lead lead = context_->LeadOf(*run_);
  const ReplicaInfo& own = run_->MemberAt(own_).info;
  if (lead.lineage == 0 || (!has_published() && Outranks(newcomer_, lead))) {
    CutOff(absl::StrCat("replica ", own.name, " of run ", run_->run_id(),
                        " has lost the replicas whose weights it takes: it enters the run anew"));
  } else if (lead.lineage != lineage_) {
    CutOff(absl::StrCat("replica ", own.name, " of run ", run_->run_id(), " is at step ",
                        own.record.step, ", and others have come with weights of step ", lead.step,
                        ": it joins them"));
  } else if (!CutOffIfStoodStill() && !has_published()) {
    UpdateTrainer();
  }
}

// Cuts off a trainer that has paused while the run went on. If most replicas have paused with it,
// they keep their weights until they train again, because they may be about to call a consensus.
bool LocalReplica::CutOffIfMissedSteps(bool publishes) {
  if (!standstill_.HasPaused(context_->now())) return false;
  const bool calls = run_->MemberAt(own_).info.attendance.call.is_running();
  if (calls && staleness_.head_start().is_ahead()) return false;
  // If all wait in a consensus, that gives it their weights. They would not serve a join.
  const auto waits = [this](const auto& entry) {
    const Member& member = entry.second;
    return !TakesPart(member.info.state) || !context_->IsReachable(member) ||
           AwaitsTree(member.info);
  };
  if (staleness_.is_outdated() &&
      std::all_of(run_->members().begin(), run_->members().end(), waits)) {
    return false;
  }
  const uint64_t newest = context_->LeadOf(*run_).step;
  if (!standstill_.MissedSteps(newest) || ((calls || !publishes) && staleness_.HaveMostStayed()))
    return false;
  const ReplicaInfo& own = run_->MemberAt(own_).info;
  CutOff(absl::StrCat("replica ", own.name, " of run ", run_->run_id(), " stood still after step ",
                      own.record.step, " while the run went on to step ", newest,
                      ": it takes the others' weights over, and joins again"));
  return true;
}

// Cuts off a trainer that has given up a consensus, and would train on from outdated weights.
bool LocalReplica::CutOffIfOutdated(Round round) {
  if (!page_.is_outdated || agreement_.Covers(round)) return false;
  CutOff(absl::StrCat("replica ", run_->MemberAt(own_).info.name, " of run ", run_->run_id(),
                      " has waited for a consensus while the others trained on: it takes their "
                      "weights over, and joins again"));
  return true;
}

// Cuts off a trainer that has trained ahead of a waiting run, once that run trains again.
bool LocalReplica::CutOffIfAhead(Round round) {
  HeadStart& head_start = staleness_.head_start();
  if (!head_start.is_ahead() || agreement_.Covers(round)) return false;
  head_start.Update();
  if (!head_start.must_yield()) return false;
  CutOff(absl::StrCat("replica ", run_->MemberAt(own_).info.name, " of run ", run_->run_id(),
                      " has trained on while the run waited at step ", head_start.run_step(),
                      ": it takes the others' weights over, and joins again"));
  return true;
}

// Cuts off a trainer whose first step has taken so long, as for a compiler or its data, that the
// others have gone on without it.
bool LocalReplica::CutOffIfBehind(const StepRecord& record) {
  if (!counts_steps() || has_published()) return false;
  const uint64_t newest = context_->LeadOf(*run_).step;
  const uint64_t stride = record.step - std::min(record.step, first_step_);
  if (!standstill_.BeginsTooLate(context_->now() - trains_since_, stride, record.step, newest)) {
    return false;
  }
  CutOff(absl::StrCat("replica ", run_->MemberAt(own_).info.name, " of run ", run_->run_id(),
                      " begins with step ", record.step, ", and the run has gone on to step ",
                      newest, ": it takes the others' weights over, and joins again"));
  return true;
}

// Records the step that the trainer has just published.
void LocalReplica::NoteStep(const Published& event) {
  ReplicaInfo& own = run_->MemberAt(own_).info;
  const uint64_t previous = has_published() ? own.record.step : page_.heard.step;
  own.record = {lineage_, Value(event.round), event.record.step, previous, event.record.marks};
  if (const std::optional<ConsensusDecision>& meeting = exact_.meeting();
      meeting.has_value() && exact_.is_averaging()) {
    own.record.step = own.record.previous_step = meeting->step;
  }
  plan_.record = own.record;
  const bool trains = !agreement_.Covers(event.round);
  if (trains || !has_published() || !own.attendance.call.is_running()) {
    standstill_.StepPublished(own.record.step, std::max(page_.heard.step, sink_->heard().step));
  }
  if (trains) {
    staleness_.Trained(event.stop);
    // A fast loop that overruns its run would end before the next news of the others.
    if (event.stop == 0 && !page_.is_apart && staleness_.is_apart()) UpdateStaleness();
  }
  if (std::exchange(withholds_, event.is_withheld) || !event.is_withheld) return;
  context_->Emit(
      Log{LogLevel::kWarning,
          absl::StrCat("the weights of replica ", own.name, " of run ", run_->run_id(),
                       " have jumped far from the others' before step ", own.record.step,
                       ": it takes theirs, and nobody gets its own until they are calm")});
}

// The step and marks of the run, as the trainer is to be told them.
StepRecord LocalReplica::ReceivedRecord() {
  if (exact_.end().has_value()) {  // a barrier has no data, but each vote brings a record
    StepRecord received = sink_->heard();
    for (const auto& [replica, member] : run_->members()) {
      const StepRecord& record = member.info.record;
      if (replica != replica_ && member.info.tree_ended_at == exact_.end()->round)
        received.Raise(record);
    }
    return received;
  }
  if (has_published()) return sink_->heard();
  const ReplicaInfo& own = run_->MemberAt(own_).info;
  // A founder, and a replica that keeps its weights, begin at their own step.
  const bool holds = own.record.lineage != 0;
  const StepRecord received =
      holds ? own.record
            : RecordBefore(*run_, lineage_, own.active_from,
                           [this](const Member& member) { return context_->IsReachable(member); });
  const bool may_begin =
      holds || (own.active_from != kNoRound && received.round + 1 >= Value(own.active_from));
  if (may_begin && trains_since_ == absl::InfiniteFuture()) {
    trains_since_ = context_->now();
    first_step_ = received.step;
  }
  return received;
}

}  // namespace weightmesh
