// The part of LocalReplica that handles a *consensus*, the call that gives all replicas one
// averaged model. It runs in numbered rounds, in each of which the replica pulls weights through
// sink_. Before each round the trainer asks whether the replicas have agreed, and waits for the
// answer. That exchange is called a *meeting*. This file answers it through page_, the control page
// in shared memory.
//
// Three members do the work. exact_ computes an exact mean along a reduction tree. agreement_ is
// the fallback, which gossips until the replicas are close enough. staleness_ records whether the
// replica's weights still count as the run's.
//
// Each meeting begins with Meet. EndMeetingIfDecided runs on news and on a timer, and answers it
// once exact_ no longer waits for other replicas. meetings_ counts the meetings that the trainer
// has begun, and page_.meetings those that were answered, so is_meeting() is true while they
// differ. agrees_from_ is the first round of the newest consensus, and page_.agreed_at its last one
// once that is known.
//
// TakesPart means that the replica is in the run's rounds. gone_ says that its trainer has
// detached. Accepts(round) means that the replica takes part, is not leaving, and may still publish
// that round. UpdateTrainer and UpdateStaleness refresh page_.
#include <algorithm>
#include <utility>

#include "daemon/core/replica/local_replica.h"

namespace weightmesh {

// The trainer will exchange `round` without training, to get within `distance` of the others by
// gossip. `first`: it is the first such round of its call.
void LocalReplica::WantAgreement(Round round, double distance, bool first) {
  if (!Accepts(round)) return;
  if (first) sink_->ForgetDistances();  // distances from before this call do not count
  agreement_.Want(round, distance, first);
  UpdateTrainer();
}

// The trainer begins a meeting. The first one of a call starts the consensus.
void LocalReplica::Meet(const MeetingRequested& meeting) {
  ++meetings_;
  standstill_.WaitBegins(context_->now());  // this wait must not count as a pause of the trainer
  if (!meeting.first) {
    if (TakesPart(state_)) exact_.Meet(meeting);
    return;
  }
  if (!Accepts(page_.next_round)) return;
  agreement_.Close();  // ends the gossip of an earlier call
  agrees_from_ = page_.next_round;
  // With kReceive the trainer itself says that its weights are too old to count.
  staleness_.BeginConsensus(meeting.step, meeting.way == ConsensusWay::kReceive);
  const ConsensusWait& terms = meeting.terms;
  // `patience` is how long the trainer waits for the others. If it gives none, its call needs all
  // replicas. Otherwise the others are told its step, the step from which its weights are too old
  // for a mean, whether its loop has reached its last step (`stop`), and whether its weights are
  // still the result of its last call.
  ConsensusCall call;
  if (terms.patience_ms != 0) {
    call = {.state = ConsensusCall::State::kOpen,
            .step = terms.is_untrained ? 0 : meeting.step,
            .outdated_at = staleness_.OutdatedAt(/*is_within_loop=*/meeting.stop > meeting.step),
            .is_at_stop = meeting.stop != 0 && meeting.stop <= meeting.step,
            .is_repeat = terms.is_repeat};
  }
  // A replica that has not called may still be in the transfers of its last round. So wait at least
  // that long, unless the user has set the limit.
  const absl::Duration patience = absl::Milliseconds(terms.patience_ms);
  exact_.Begin(meeting.way, agrees_from_, call,
               terms.is_hard ? patience : std::max(patience, LastRoundTime()));
}

// How long another replica may need to finish the round that it is in.
absl::Duration LocalReplica::LastRoundTime() const {
  return times_.round_deadline + 2 * sink_->TransferTime();
}

// Whether the daemon should show the waiting trainer that it is still at work. It does so while
// others may be finishing their last round. After that, only the trainer's own limit ends the wait.
bool LocalReplica::WorksForMeeting() const {
  return is_meeting() && context_->now() < exact_.ready_since() + LastRoundTime();
}

// The trainer has found corrupt segments in a round of the tree, and asks for them again.
void LocalReplica::PullAgain(const PullAgainRequested& request) {
  if (!TakesPart(state_) || gone_ || leaving_) return;
  sink_->PullAgain(request.round, request.segments);
  EndMeetingIfDecided();
  DeliverIfReady();
}

// Lets exact_ advance, and answers the trainer's meeting unless it must wait for other replicas.
void LocalReplica::EndMeetingIfDecided() {
  const bool is_active = TakesPart(state_) && started() && !gone_;
  if (is_active) exact_.Decide(moved_at(), is_meeting());
  // If the tree has ended or failed, its open pulls are given up. DeliverIfReady then hands the
  // trainer what has arrived.
  if (is_active && !exact_.is_averaging() && sink_->pulled_round() != kNoRound) {
    sink_->EndTreeRound();
    DeliverIfReady();
  }
  if (!is_meeting()) return;
  const bool has_news = page_.meeting.state != exact_.state();
  page_.meeting.state = exact_.state();
  if (is_active && exact_.waits()) {
    if (has_news) context_->Emit(page_);
    return;
  }
  if (exact_.end().has_value()) statistics_.consensus_distance = 0;
  standstill_.WaitEnds(context_->now());
  UpdateTrainer();
  if (is_active) FollowMeeting();
  page_.meetings = meetings_;  // this releases the trainer
  context_->Emit(page_);
}

// Records what a meeting that has just ended means for the replica's weights, and tells the trainer
// the step of the mean, and how much of the run shares it (the *census*).
void LocalReplica::FollowMeeting() {
  // Who averages, and at which step. There is none before that is decided, or if the consensus
  // needs all replicas.
  const std::optional<ConsensusDecision>& decision = exact_.meeting();
  if (decision.has_value() && exact_.is_averaging()) staleness_.Averages(decision->step);
  // The end belongs to this consensus, the trainer has mixed that last round, and gossip has not
  // given up.
  const bool has_agreed =
      page_.agreed_at >= agrees_from_ && mixed_round() >= page_.agreed_at && !agreement_.gives_up();
  if (has_agreed) {
    staleness_.Agreed(page_.agreed_at, decision);
    // The members have waited long enough for the absent replicas, so the next rounds do not.
    for (uint32_t number : exact_.absent()) {
      sink_->NoteLateSource(number);
      source_.IgnoreSink(number);
    }
    // page_.heard is how far the run has trained. The trainer must not be told of a later step than
    // that of the mean, or it would skip to it.
    page_.heard.step = std::min(page_.heard.step, decision.has_value() ? decision->step : kStepMax);
  } else if (exact_.state() == ConsensusState::kNobodyCame) {
    staleness_.StayedAlone();
  }
  UpdateStaleness();
  page_.agreed_step = decision.has_value() ? decision->step : 0;
  page_.meeting.census =
      Worse(decision.has_value() ? decision->census : Census{}, staleness_.census());
}

}  // namespace weightmesh
