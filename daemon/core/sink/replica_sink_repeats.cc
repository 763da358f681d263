// The part of ReplicaSink (replica_sink.h) that pulls segments for an exact mean along a reduction
// tree. Unlike in gossip, no other source has the same data, so a failed pull is repeated.
//
// A source may publish long after it was asked, because it waits for transfers of others. So these
// rounds have no deadline, and only ExactAgreement ends a wait for a source.
#include "daemon/core/sink/replica_sink.h"

namespace weightmesh {
namespace {

constexpr uint32_t kRepeatsMax = 8;  // of one pull

}  // namespace

// REQUIRES: the pull has no request open.
void ReplicaSink::FailOrRepeat(uint32_t row, Outcome outcome) {
  SegmentPull& pull = pulls_[row];
  if (!repeats() || ++pull.hops > kRepeatsMax) return Fail(&pull, outcome);
  Pause(row);
}

void ReplicaSink::Pause(uint32_t row) {
  SetState(&pulls_[row], PullState::kPaused);
  WakeBy(context_->now() + times_.probe_timeout);
}

void ReplicaSink::RepeatPulls() {
  const bool are_stuck = window_.has_pulls_in_flight() && context_->now() >= EndOfPatience();
  if (are_stuck || !window_.has_pulls_in_flight()) progress_at_ = context_->now();
  for (uint32_t row = 0; open_pulls_ > 0 && row < pulls_.size(); ++row) {
    SegmentPull& pull = pulls_[row];
    if (pull.state == PullState::kPaused) {
      SetState(&pull, PullState::kDue);
      Route(row);
    } else if (are_stuck && UseOf(pull.state) == PullWindow::Use::kInFlight) {
      Quarantine(row);
      FailOrRepeat(row, Outcome::kLate);
    }
  }
}

void ReplicaSink::PullAgain(Round round, absl::Span<const MixedSegmentResult> results) {
  const bool is_open = round == round_ && phase_ == Phase::kDelivered && tree_.repeats_left > 0;
  if (!is_open || results.size() != pulls_.size()) return;
  --tree_.repeats_left;
  --statistics_->rounds_collected;  // Freeze counts it again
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

void ReplicaSink::EndTreeRound() {
  if (rules_ != &exact_) return;
  AbandonAll(Outcome::kLate);
  FinishCollect();
}

}  // namespace weightmesh
