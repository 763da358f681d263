// What the trainer gets of a round: the collect, the delivery, and the mix.
#include <algorithm>
#include <numeric>
#include <utility>

#include "daemon/core/replica/replica_sink.h"

namespace weightmesh {

bool ReplicaSink::WaitsForAllPulls() const {
  return run_->config().mode == Mode::kLockstep || kind_ != RoundKind::kTraining;
}

void ReplicaSink::Collect(Round round) {
  if (round != round_ || phase_ != Phase::kPulling) return;
  phase_ = Phase::kCollecting;
  if (!WaitsForAllPulls()) {
    deadline_ = std::min(deadline_, context_->now() + times_.overlap_grace);
  }
  WakeBy(deadline_);
  FinishCollect();
}

// Freezes the round if the trainer waits for it and no pull has to be waited for.
void ReplicaSink::FinishCollect() {
  if (phase_ != Phase::kCollecting) return;
  const bool nothing_comes = open_pulls_ == waiting_pulls_;
  if (!WaitsForAllPulls() && nothing_comes) AbandonAll(Outcome::kLate);
  if (open_pulls_ == 0) Freeze();
}

void ReplicaSink::Freeze() {
  phase_ = Phase::kCollected;
  ++statistics_->rounds_collected;
  for (uint32_t row = 0; row < pulls_.size(); ++row) {
    const SegmentPull& pull = pulls_[row];
    FrozenSegment& frozen = frozen_segments_[row];
    frozen = FrozenSegment{};
    if (pull.state == PullState::kLanded) {
      frozen.delivered = true;
      frozen.buffer = BufferOf(row);
      frozen.source_round = pull.source_round;
      frozen.source = run_->MemberAt(pull.source).info.replica_id;
    } else if (pull.state == PullState::kFailed) {
      frozen.outcome = pull.failure;
      Count(row, pull.failure);
      if (pull.failure == Outcome::kGone) left_behind_ = true;
    }
  }
}

std::optional<Deliver> ReplicaSink::TakeDelivery() {
  if (phase_ != Phase::kCollected) return std::nullopt;
  phase_ = Phase::kDelivered;
  return Deliver{attach_, round_, frozen_segments_, alpha_};
}

Deliver ReplicaSink::DeliverNothing(Round round) {
  Skip(round);
  frozen_segments_.assign(frozen_segments_.size(), FrozenSegment{});
  return Deliver{attach_, round, frozen_segments_};
}

MixSummary ReplicaSink::Mixed(Round round, absl::Span<const MixedSegmentResult> results) {
  if (round != round_ || phase_ != Phase::kDelivered || results.size() != pulls_.size()) {
    return {};
  }
  phase_ = Phase::kNone;
  mixed_round_ = round;
  MixSummary mix{std::nullopt, /*all_landed=*/true, /*all_finite=*/true};
  double difference_squared = 0;
  uint64_t bytes_mixed = 0;
  bool with_returned = false;
  for (uint32_t row = 0; row < pulls_.size(); ++row) {
    const SegmentPull& pull = pulls_[row];
    if (pull.state == PullState::kFailed) mix.all_landed = false;
    if (pull.state != PullState::kLanded) continue;
    inbox_.Free(row, pull.buffer);
    const Outcome outcome =
        results[row].outcome == Outcome::kNone ? Outcome::kLate : results[row].outcome;
    Count(row, outcome);
    if (outcome != Outcome::kArrived) {
      (outcome == Outcome::kRefused ? mix.all_finite : mix.all_landed) = false;
      ++statistics_->sources[pull.source].failed;
      continue;
    }
    ++statistics_->sources[pull.source].arrived;
    mix.any_mixed = true;
    if (kind_ == RoundKind::kCatchUp) caught_up_.Mixed(row, pull.source_round);
    with_returned = with_returned || run_->heal_watch().Awaits(pull.source);
    statistics_->staleness.Add(Value(round_) - std::min(Value(round_), Value(pull.source_round)));
    difference_squared += results[row].difference_squared;
    bytes_mixed += segment_bytes_[Value(SegmentOf(row))];
  }
  if (bytes_mixed == 0 || kind_ == RoundKind::kExact) return mix;
  // paper.md: the free estimate (n-1)/(2n)·|x_i - x_source|², scaled to one whole model.
  const uint64_t bytes_all =
      std::accumulate(segment_bytes_.begin(), segment_bytes_.end(), uint64_t{0});
  const double n = view_->size();
  statistics_->consensus_distance = ClampDistance((n - 1) / (2 * n) * difference_squared *
                                                  (static_cast<double>(bytes_all) / bytes_mixed));
  if (kind_ != RoundKind::kCatchUp) WatchHeal(with_returned);
  const uint64_t bytes_pulled = run_->PeersIn(*view_) * bytes_all;
  if (bytes_mixed >= bytes_pulled / 2) mix.distance = statistics_->consensus_distance;
  return mix;
}

void ReplicaSink::Count(uint32_t row, Outcome outcome) {
  ++statistics_->pulls[static_cast<size_t>(outcome)];
  ++statistics_->segments[Value(SegmentOf(row))].pulls[static_cast<size_t>(outcome)];
}

// Logs how far the models had come apart, once the replicas that were away have been mixed again.
void ReplicaSink::WatchHeal(bool with_returned) {
  const double distance = statistics_->consensus_distance;
  const auto heal = run_->heal_watch().Mixed(context_->now(), with_returned, distance);
  if (!heal.has_value()) return;
  std::string line = DescribeHeal(*run_, *heal);
  if (!line.empty()) context_->Emit(Log{LogLevel::kInfo, std::move(line)});
}

void ReplicaSink::Cancel() {
  AbandonAll(Outcome::kCancelled);
  GiveUpRound();
}

void ReplicaSink::CutShort() {
  if (phase_ != Phase::kCollecting) return Cancel();
  AbandonAll(Outcome::kCancelled);
  FinishCollect();
}

}  // namespace weightmesh
