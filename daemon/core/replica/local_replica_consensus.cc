// The part of LocalReplica (local_replica.h) that handles a consensus, the call that gives all
// replicas one model. Before each of its rounds the trainer asks whether the replicas have agreed,
// which is called a *meeting*. This file answers, and records what the outcome means for the
// replica's weights.
#include <algorithm>
#include <utility>

#include "daemon/core/replica/local_replica.h"

namespace weightmesh {

void LocalReplica::WantAgreement(Round round, double distance, bool first) {
  if (!Accepts(round)) return;
  if (first) sink_->ForgetDistances();
  agreement_.Want(round, distance, first);
  UpdateTrainer();
}

void LocalReplica::Meet(const MeetingRequested& meeting) {
  ++meetings_;
  standstill_.WaitBegins(context_->now());
  if (!meeting.first && TakesPart(state_)) exact_.Meet(meeting);
  if (!meeting.first || !Accepts(page_.next_round)) return;
  agreement_.Close();
  agrees_from_ = page_.next_round;
  staleness_.BeginConsensus(meeting.step, meeting.way == ConsensusWay::kReceive);
  const ConsensusWait& terms = meeting.terms;
  ConsensusCall call;
  if (terms.patience_ms != 0) {
    call = {.state = ConsensusCall::State::kOpen,
            .step = terms.is_untrained ? 0 : meeting.step,
            .outdated_at = staleness_.OutdatedAt(/*is_within_loop=*/meeting.stop > meeting.step),
            .is_at_stop = meeting.stop != 0 && meeting.stop <= meeting.step,
            .is_repeat = terms.is_repeat};
  }
  // A replica that has not called may still be in the transfers of its last round.
  const absl::Duration patience = absl::Milliseconds(terms.patience_ms);
  exact_.Begin(meeting.way, agrees_from_, call,
               terms.is_hard ? patience : std::max(patience, LastRoundTime()));
}

absl::Duration LocalReplica::LastRoundTime() const {
  return times_.round_deadline + 2 * sink_->TransferTime();
}

// After that time only the trainer's own limit ends the wait for a replica that is not ready.
bool LocalReplica::WorksForMeeting() const {
  return is_meeting() && context_->now() < exact_.ready_since() + LastRoundTime();
}

void LocalReplica::PullAgain(const PullAgainRequested& request) {
  if (!TakesPart(state_) || gone_ || leaving_) return;
  sink_->PullAgain(request.round, request.segments);
  EndMeetingIfDecided();
  DeliverIfReady();
}

void LocalReplica::EndMeetingIfDecided() {
  const bool decides = TakesPart(state_) && started() && !gone_;
  if (decides) exact_.Decide(moved_at(), is_meeting());
  if (decides && !exact_.is_averaging() && sink_->pulled_round() != kNoRound) {
    sink_->EndTreeRound();
    DeliverIfReady();
  }
  if (!is_meeting()) return;
  const bool has_news = std::exchange(page_.meeting.state, exact_.state()) != exact_.state();
  if (decides && exact_.waits()) {
    if (has_news) context_->Emit(page_);
    return;
  }
  if (exact_.end().has_value()) statistics_.consensus_distance = 0;
  standstill_.WaitEnds(context_->now());
  UpdateTrainer();
  if (decides) FollowMeeting();
  page_.meetings = meetings_;
  context_->Emit(page_);
}

// The trainer goes on from a meeting, which may be the last of its call.
void LocalReplica::FollowMeeting() {
  const std::optional<ConsensusDecision>& meeting = exact_.meeting();
  if (meeting.has_value() && exact_.is_averaging()) staleness_.Averages(meeting->step);
  if (page_.agreed_at >= agrees_from_ && mixed_round() >= page_.agreed_at &&
      !agreement_.gives_up()) {
    staleness_.Agreed(page_.agreed_at, meeting);
    for (uint32_t number : exact_.absent()) {  // the members have waited long enough for these
      sink_->NoteLateSource(number);
      source_.IgnoreSink(number);
    }
    page_.heard.step = std::min(page_.heard.step, meeting.has_value() ? meeting->step : kStepMax);
  } else if (exact_.state() == ConsensusState::kNobodyCame) {
    staleness_.StayedAlone();
  }
  UpdateStaleness();
  page_.agreed_step = meeting.has_value() ? meeting->step : 0;
  page_.meeting.census =
      Worse(meeting.has_value() ? meeting->census : Census{}, staleness_.census());
}

}  // namespace weightmesh
