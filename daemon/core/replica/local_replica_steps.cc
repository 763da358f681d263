// The part of LocalReplica for runs that count training steps. It records the replica's step and
// its *lineage*, the id of weights that descend from one initial model. Only those may be averaged.
// The lineage of the replica with the highest step *leads* the run.
//
// Weights that are far from the run's would damage it. So the daemon *cuts off* the trainer, which
// then joins again and takes the others' weights. It does so in these cases:
//
// - Another lineage leads (FollowLead).
// - The trainer has paused while the run went on (CutOffIfMissedSteps).
// - It has waited in vain in a *consensus*, an average of all replicas (CutOffIfOutdated).
// - It has trained on while the run waited in one (CutOffIfAhead).
// - Its first step has taken too long (CutOffIfBehind).
// - It meets the other side of a partition at a very different step (RefusesAfterPartition).
//
// Before a joiner starts, it gets TakeWeightsOf or KeepWeights. FollowLead runs on news of the
// other replicas. At each publish of the trainer's weights the CutOffIf functions run, and then
// NoteStep. Each of them returns whether it has cut the trainer off.
//
// lineage_ is the lineage that this replica has or copies, and 0 before it has one. page_ is what
// the trainer is told, and page_.heard how far the run has trained. standstill_ detects pauses of
// the trainer, and whether it is far behind a given step. staleness_ says whether the weights are
// *outdated* (others have trained far beyond them during a consensus), or *ahead* (it has trained
// past a waiting run). agreement_.Covers(round) is true for a round of a consensus, in which nobody
// trains. TakesPart means that a replica is in the run's rounds, and gone_ that its trainer has
// detached. IsLive is wider: the replica has neither left nor died. leaving_ says that it has begun
// to leave, and started() that its run has started.
//
// sink_ receives the peers' weights, and sink_->heard() is the progress that came with them, which
// may be newer than page_.heard. Likewise page_.is_outdated is what the trainer was last told of
// staleness_. exact_ carries out a consensus, and exact_.meeting() is what its members have
// decided. plan_ describes the newest round.
#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/replica/local_replica.h"
#include "daemon/core/run/lead.h"

namespace weightmesh {

// The replica will copy the weights of `lineage`. `own` describes those that it has come with.
void LocalReplica::TakeWeightsOf(uint64_t lineage, const Newcomer& own) {
  lineage_ = lineage;
  newcomer_ = own;
  staleness_.Join(/*returns=*/own.lineage != 0);
}

// The replica's own weights outrank the run's, and begin the new `lineage`.
void LocalReplica::KeepWeights(uint64_t lineage, uint64_t step) {
  lineage_ = lineage;
  run_->Find(replica_)->info.record = {lineage, /*round=*/0, step, /*previous_step=*/step};
  page_.keeps_weights = true;
}

// The size of the run, as the trainer is told it. After a change of lineage the trainer compares it
// with its former run. Then only replicas that really take part may count.
uint32_t LocalReplica::CountReplicas() const {
  // newcomer_ describes the weights with which this replica has come.
  const bool takes_other_lineage = newcomer_.lineage != 0 && newcomer_.lineage != lineage_;
  if (!takes_other_lineage && !page_.keeps_weights) return run_->live_replicas();
  return std::ranges::count_if(run_->members(), [this](const auto& entry) {
    const Member& member = entry.second;
    // It is in the run, some daemon hosts it, and its first round has come.
    return IsPresent(member) && !member.node.IsZero() &&
           member.info.active_from <= Next(run_->newest_round());
  });
}

// Cuts the trainer off if the weights that lead the run are no longer those that it has or copies,
// or if it has paused for too long. It also passes the news of the others on to the trainer.
void LocalReplica::FollowLead() {
  if (TakesPart(state_) && started() && !gone_) UpdateStaleness();
  if (lineage_ == 0 || !started() || !IsLive(state_) || leaving_ || is_cut_off()) return;
  // A replica that keeps its weights cannot lead before it takes part, so there is nothing to
  // judge.
  if (page_.keeps_weights && state_ == ReplicaState::kJoining) return;
  const Lead lead = context_->LeadOf(*run_);
  const ReplicaInfo& own = run_->MemberAt(own_).info;
  const bool nobody_has_weights = lead.lineage == 0;
  // The best weights that are left may be worse than those with which this joiner has come.
  const bool own_are_better = !has_published() && Outranks(newcomer_, lead);
  if (nobody_has_weights || own_are_better) {
    CutOff(absl::StrCat("replica ", own.name, " of run ", run_->run_id(),
                        " has lost the replicas whose weights it takes: it enters the run anew"));
  } else if (lead.lineage != lineage_) {
    CutOff(absl::StrCat("replica ", own.name, " of run ", run_->run_id(), " is at step ",
                        own.record.step, ", and others have come with weights of step ", lead.step,
                        ": it joins them"));
  } else {
    const bool has_cut_off = CutOffIfStoodStill();  // here that is CutOffIfMissedSteps
    // A trainer that has not begun yet gets the run's latest progress in page_.
    if (!has_cut_off && !has_published()) UpdateTrainer();
  }
}

// Cuts off a trainer that has paused while the run went on, and returns whether it has. If most
// replicas have paused with it, they keep their weights until they train again, because they may be
// about to call a consensus. `publishes`: the trainer is offering its weights for a round right
// now.
bool LocalReplica::CutOffIfMissedSteps(bool publishes) {
  if (!standstill_.HasPaused(context_->now())) return false;
  // A call is running until the consensus has ended for this replica.
  const bool is_in_consensus = run_->MemberAt(own_).info.attendance.call.is_running();
  // A replica that is ahead has missed nothing by waiting there. CutOffIfAhead judges it.
  if (is_in_consensus && staleness_.head_start().is_ahead()) return false;
  // If all others wait in a consensus, they would not serve a join. That consensus will give this
  // replica their weights anyway.
  const auto waits_or_is_gone = [this](const auto& entry) {
    const Member& member = entry.second;
    return !TakesPart(member.info.state) || !context_->IsReachable(member) ||
           AwaitsTree(member.info);  // it waits in a consensus
  };
  if (staleness_.is_outdated() &&
      std::all_of(run_->members().begin(), run_->members().end(), waits_or_is_gone)) {
    return false;
  }
  const uint64_t newest = context_->LeadOf(*run_).step;
  if (!standstill_.MissedSteps(newest)) return false;
  const bool trains_again = publishes && !is_in_consensus;
  if (!trains_again && staleness_.HaveMostStayed()) return false;
  const ReplicaInfo& own = run_->MemberAt(own_).info;
  CutOff(absl::StrCat("replica ", own.name, " of run ", run_->run_id(), " stood still after step ",
                      own.record.step, " while the run went on to step ", newest,
                      ": it takes the others' weights over, and joins again"));
  return true;
}

// Cuts off a trainer that has given up a consensus, and would train on from outdated weights. A
// round that agreement_ covers is still part of the consensus.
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

// Whether the reader is from the other side of a partition, and too many steps away to be served.
// If this side must then join the other, its trainer is cut off.
bool LocalReplica::RefusesAfterPartition(const PullRequest& request) {
  if (!has_published() || CatchesUp(request)) return false;
  using Verdict = PartitionWatch::Verdict;
  const Verdict verdict = partition_.Judge(request.reader, request.record);
  if (verdict == Verdict::kServe) return joins_other_side_;
  if (verdict == Verdict::kRefuse || leaving_ || gone_) return true;
  joins_other_side_ = true;
  if (verdict == Verdict::kYield) staleness_.head_start().Yield(request.record.step);
  const ReplicaInfo& own = run_->MemberAt(own_).info;
  CutOff(absl::StrCat("replica ", own.name, " of run ", run_->run_id(),
                      " was cut off from the others, and is at step ", own.record.step,
                      " while they are at step ", request.record.step,
                      ": it takes their weights over, and joins again"));
  return true;
}

// Cuts off a trainer whose first step has taken so long, as for a compiler or its data, that the
// others have gone on without it.
bool LocalReplica::CutOffIfBehind(const StepRecord& record) {
  if (!counts_steps() || has_published()) return false;
  const uint64_t newest = context_->LeadOf(*run_).step;
  // The steps that it has taken since it could begin, which ReceivedRecord has noted.
  const uint64_t stride = record.step - std::min(record.step, first_step_);
  if (!standstill_.BeginsTooLate(context_->now() - trains_since_, stride, record.step, newest)) {
    return false;
  }
  CutOff(absl::StrCat("replica ", run_->MemberAt(own_).info.name, " of run ", run_->run_id(),
                      " begins with step ", record.step, ", and the run has gone on to step ",
                      newest, ": it takes the others' weights over, and joins again"));
  return true;
}

// Records the step at which the trainer has just published its weights for a round.
void LocalReplica::NoteStep(const Published& event) {
  ReplicaInfo& own = run_->MemberAt(own_).info;
  // Before its first round the replica was at the step that its trainer was told to begin with.
  const uint64_t previous = has_published() ? own.record.step : page_.heard.step;
  // `marks` are counters that only trainers interpret. The daemon passes them on.
  own.record = {.lineage = lineage_,
                .round = Value(event.round),
                .step = event.record.step,
                .previous_step = previous,
                .marks = event.record.marks};
  // During an exact average, the weights count as those of the mean's step.
  if (const std::optional<ConsensusDecision>& meeting = exact_.meeting();
      meeting.has_value() && exact_.is_averaging()) {
    own.record.step = own.record.previous_step = meeting->step;
  }
  plan_.record = own.record;
  const bool trains = !agreement_.Covers(event.round);
  // A round within a running consensus call is no training, so it does not count as progress,
  // unless it is the replica's first.
  const bool only_waits = !trains && has_published() && own.attendance.call.is_running();
  if (!only_waits) {
    standstill_.StepPublished(own.record.step, std::max(page_.heard.step, sink_->heard().step));
  }
  if (trains) {
    staleness_.Trained(event.stop);
    partition_.Trained();
    // A loop without a known last step (`stop` is 0) may run past the run's end, and its model is
    // then *apart*, no longer the run's. If it is fast, it would finish before the next news of the
    // others, so it is told at once.
    if (event.stop == 0 && !page_.is_apart && staleness_.is_apart()) UpdateStaleness();
  }
  // The trainer withholds weights that have jumped far from the others'. Warn when that begins.
  const bool begins_to_withhold = event.is_withheld && !withholds_;
  withholds_ = event.is_withheld;
  if (!begins_to_withhold) return;
  context_->Emit(
      Log{LogLevel::kWarning,
          absl::StrCat("the weights of replica ", own.name, " of run ", run_->run_id(),
                       " have jumped far from the others' before step ", own.record.step,
                       ": it takes theirs, and nobody gets its own until they are calm")});
}

// How far the run has trained, as the trainer is to be told. That normally arrives with the peers'
// weights. Before the first round, this also notes when and at which step the trainer can begin.
StepRecord LocalReplica::ReceivedRecord() {
  // A consensus may end without moving weights. The records then come from the members' reports.
  if (exact_.end().has_value()) {
    StepRecord received = sink_->heard();
    for (const auto& [replica, member] : run_->members()) {
      const StepRecord& record = member.info.record;
      // tree_ended_at is the last round of its last exact average, so this selects those that took
      // part. Raise takes the maximum of each field.
      if (replica != replica_ && member.info.tree_ended_at == exact_.end()->round)
        received.Raise(record);
    }
    return received;
  }
  if (has_published()) return sink_->heard();
  const ReplicaInfo& own = run_->MemberAt(own_).info;
  // Before the first round. A replica that starts the run or keeps its weights begins at its own
  // step. A joiner begins where the others are just before its first round.
  const bool has_weights = own.record.lineage != 0;
  const StepRecord received =
      has_weights ? own.record
                  : RecordBefore(*run_, lineage_, own.active_from, [this](const Member& member) {
                      return context_->IsReachable(member);
                    });
  // Note once when the trainer can begin, so that CutOffIfBehind can time its first step. A joiner
  // can when the others have published the round before its first one, active_from.
  const bool is_joiner_due =
      own.active_from != kNoRound && received.round + 1 >= Value(own.active_from);
  if ((has_weights || is_joiner_due) && trains_since_ == absl::InfiniteFuture()) {
    trains_since_ = context_->now();
    first_step_ = received.step;
  }
  return received;
}

}  // namespace weightmesh
