// What the trainer gets of a round: the collect, the delivery, and the mix.
#include <algorithm>
#include <utility>

#include "daemon/core/sink/replica_sink.h"

namespace weightmesh {

bool ReplicaSink::WaitsForAllPulls() const {
  return run_->config().mode == Mode::kLockstep || !traits().trains;
}

void ReplicaSink::Collect(Round round, bool may_defer) {
  if (round != round_ || phase_ != Phase::kPulling) return;
  const absl::Time now = context_->now();
  phase_ = Phase::kCollecting;
  collected_at_ = std::min(collected_at_, now);
  may_defer_ = may_defer;
  if (!WaitsForAllPulls()) {
    // The grace is a share of a round. If a round takes several steps, that is too long for a step.
    const bool spans_steps = may_defer && (was_deferred_ || last_was_deferred_);
    grace_ends_at_ = spans_steps ? now : now + times_.overlap_grace;
    if (spans_steps) EndGrace();
  }
  WakeBy(std::min(hard_deadline_, grace_ends_at_));
  if (run_->config().has_global_model()) WakeBy(EndOfPatience());
  FinishCollect();
}

// Freezes the round if the trainer waits for it and no pull has to be waited for.
void ReplicaSink::FinishCollect() {
  if (phase_ != Phase::kCollecting) return;
  if (!WaitsForAllPulls() && !window_.has_pulls_in_flight() && !training_->IsOpening()) EndGrace();
  if (open_pulls_ == 0) Freeze();
}

// Overlap, async: the trainer waits no longer. The round ends, or goes on during the next step.
void ReplicaSink::EndGrace() {
  if (open_pulls_ == 0 || !GoesOnAfterStep()) return AbandonAll(Outcome::kLate);
  if (context_->now() >= StragglersBeginAt()) {  // they may only end what they have begun
    for (uint32_t source : window_.sources()) FailQueued(source, Outcome::kLate);
  }
  phase_ = Phase::kPulling;
  grace_ends_at_ = absl::InfiniteFuture();
  has_deferral_ = was_deferred_ = true;
}

void ReplicaSink::Freeze() {
  phase_ = Phase::kCollected;
  grace_ends_at_ = absl::InfiniteFuture();
  ++statistics_->rounds_collected;
  rules_->Overhear(*view_, round_, &heard_);
  for (uint32_t row = 0; row < pulls_.size(); ++row) {
    const SegmentPull& pull = pulls_[row];
    FrozenSegment& frozen = frozen_segments_[row];
    frozen = FrozenSegment{};
    if (pull.state == PullState::kLanded) {
      frozen.delivered = true;
      frozen.buffer = BufferOf(row);
      frozen.source_round = pull.source_round;
      frozen.source = run_->MemberAt(pull.source).info.replica_id;
      frozen.source_site = view_->SiteOf(pull.source, own_);
    } else if (pull.state == PullState::kFailed) {
      frozen.outcome = pull.failure;
      Count(row, pull.failure);
      tree_.repeats_left = 0;
      if (pull.failure == Outcome::kGone) left_behind_ = true;
    }
  }
  if (view_->view().has_shares()) TellShares();
}

// A modulo wire must reach further for a reader that has sat out.
void ReplicaSink::TellShares() {
  const auto next = run_->ViewOf(Next(round_));
  const uint32_t readers = IsModulo(run_->config().wire) ? run_->PeersIn(*next) : 0;
  for (uint32_t row = 0; row < pulls_.size(); ++row) {
    FrozenSegment& frozen = frozen_segments_[row];
    frozen.halvings.own = view_->HalvingsOf(own_);
    if (frozen.delivered) frozen.halvings.source = view_->HalvingsOf(pulls_[row].source);
    if (row / segments() >= readers) continue;
    const Partners partners =
        run_->PartnersOf(*next, Next(round_), SegmentOf(row), own_, row / segments());
    frozen.halvings.next_reader = next->HalvingsOf(partners.sink);
  }
}

std::optional<Deliver> ReplicaSink::TakeDelivery() {
  if (phase_ != Phase::kCollected) return std::nullopt;
  phase_ = Phase::kDelivered;
  return Deliver{attach_, round_, frozen_segments_, alpha_, tree_};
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
  if (rules_ != &catch_up_) mixed_round_ = round;
  MixSummary mix{std::nullopt, /*all_landed=*/true, /*all_finite=*/true};
  rules_->Mixed(*view_, pulls_, results, &mix);
  double difference_squared = 0;
  uint64_t bytes_mixed = 0;
  bool with_returned = false;
  const bool by_sites = rules_ != &exact_ && view_->SiteOf(own_, own_) == SourceSite::kOwn;
  if (!by_sites) site_distance_ = {};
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
    with_returned = with_returned || run_->heal_watch().Awaits(pull.source);
    statistics_->staleness.Add(Value(round_) - std::min(Value(round_), Value(pull.source_round)));
    const uint64_t bytes = segment_bytes_[Value(SegmentOf(row))];
    difference_squared += results[row].difference_squared;
    bytes_mixed += bytes;
    if (by_sites)
      site_distance_.Add(*view_, own_, pull.source, results[row].difference_squared, bytes);
  }
  if (bytes_mixed == 0 || rules_ == &exact_) return mix;
  // The estimate (n-1)/(2n)·|x_i - x_source|² (daemon/RULES.md, "Mixing"), scaled to one model.
  const double n = view_->size();
  const auto whole_bytes = static_cast<double>(model_bytes_ * run_->config().cycle_rounds());
  statistics_->consensus_distance = ClampDistance(
      by_sites ? site_distance_.EndRound(*view_) * whole_bytes
               : (n - 1) / (2 * n) * difference_squared * (whole_bytes / bytes_mixed));
  if (traits().is_in_step) WatchHeal(with_returned);
  return mix;
}

void ReplicaSink::Count(uint32_t row, Outcome outcome) {
  if (traits().trains) arrivals_.Count(outcome, pulls_[row].why_late);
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
