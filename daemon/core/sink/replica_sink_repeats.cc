// The part of ReplicaSink that repeats failed pulls. The sink *pulls* the segments (slices) of
// other replicas' weights in each round. A *row* is one pull, and its *source* is the replica that
// is asked. In gossip a failed pull goes to another source, or is dropped. But an exact mean is
// computed along a reduction *tree*, where only one source has the right data. So in those rounds,
// for which repeats() holds, the same source is asked again.
//
// A source may publish long after it was asked, because it waits for transfers of others. So these
// rounds have no deadline, and only ExactAgreement ends a wait for a source.
#include "daemon/core/sink/replica_sink.h"

namespace weightmesh {
namespace {

// How often one pull is repeated before it fails, and with it the tree.
constexpr uint32_t kRepeatsMax = 8;

}  // namespace

// Ends the pull with `outcome`, unless it may be repeated. REQUIRES: it has no request open.
void ReplicaSink::FailOrRepeat(uint32_t row, Outcome outcome) {
  SegmentPull& pull = pulls_[row];
  if (!repeats()) return Fail(&pull, outcome);
  ++pull.hops;  // counts the repeats
  if (pull.hops > kRepeatsMax) return Fail(&pull, outcome);
  Pause(row);
}

// Leaves the pull for the next tick, so that a source that fails at once causes no busy loop.
void ReplicaSink::Pause(uint32_t row) {
  SetState(&pulls_[row], PullState::kPaused);
  WakeBy(context_->now() + times_.probe_timeout);
}

// Called on each tick. Asks again for the paused pulls, and aborts those in flight if none has made
// progress for too long.
void ReplicaSink::RepeatPulls() {
  const bool are_stuck = window_.has_pulls_in_flight() && context_->now() >= EndOfPatience();
  // The time without progress counts only while pulls are in flight, and begins anew after an
  // abort.
  if (are_stuck || !window_.has_pulls_in_flight()) progress_at_ = context_->now();
  for (uint32_t row = 0; open_pulls_ > 0 && row < pulls_.size(); ++row) {
    SegmentPull& pull = pulls_[row];
    if (pull.state == PullState::kPaused) {
      SetState(&pull, PullState::kDue);
      Route(row);  // requests it, or queues it
    } else if (are_stuck && UseOf(pull.state) == PullWindow::Use::kInFlight) {
      Quarantine(row);  // its data may still come, so the buffer must not be reused yet
      FailOrRepeat(row, Outcome::kLate);
    }
  }
}

// The trainer has checked the delivered round, and found corrupt segments. Reopens the round, and
// pulls those again, a limited number of times.
void ReplicaSink::PullAgain(Round round, absl::Span<const MixedSegmentResult> results) {
  const bool is_open = round == round_ && phase_ == Phase::kDelivered && tree_.repeats_left > 0;
  if (!is_open || results.size() != pulls_.size()) return;
  --tree_.repeats_left;
  --statistics_->rounds_collected;  // it is counted again at its next delivery
  phase_ = Phase::kCollecting;
  progress_at_ = context_->now();
  for (uint32_t row = 0; row < pulls_.size(); ++row) {
    SegmentPull& pull = pulls_[row];
    if (pull.state != PullState::kLanded || results[row].outcome != Outcome::kCorrupt) continue;
    inbox_.Free(row, pull.buffer);
    ++statistics_->sources[pull.source].failed;
    bytes_due_ += segment_bytes_[Value(SegmentOf(row))];
    SetState(&pull, PullState::kDue);
    Route(row);
  }
  FinishCollect();
}

// The tree has failed. If the present round belongs to it, its open pulls end as late.
void ReplicaSink::EndTreeRound() {
  if (rules_ != &exact_) return;
  AbandonAll(Outcome::kLate);
  FinishCollect();
}

}  // namespace weightmesh
