// The way of a pull: from the first source that is asked to its outcome.
#include "daemon/core/replica/replica_sink.h"

#include <algorithm>
#include <limits>
#include <utility>

#include "daemon/core/base/check.h"

namespace weightmesh {
namespace {

uint32_t RemainingMs(absl::Duration left) {
  const int64_t ms = absl::ToInt64Milliseconds(left);
  return static_cast<uint32_t>(std::clamp<int64_t>(ms, 1, std::numeric_limits<int32_t>::max()));
}

}  // namespace

ReplicaSink::ReplicaSink(AttachId attach, uint32_t own, Run* run, StepContext* context,
                         ReplicaStatistics* statistics, std::vector<uint64_t> segment_bytes)
    : attach_(attach),
      own_(own),
      run_(run),
      context_(context),
      statistics_(statistics),
      segment_bytes_(std::move(segment_bytes)),
      pulls_(run->config().peers * segment_bytes_.size()),
      frozen_segments_(pulls_.size()),
      inbox_(pulls_.size()),
      caught_up_(segment_bytes_.size()) {}

void ReplicaSink::Begin(const RoundPlan& plan, const DerivedTimes& times) {
  GiveUpRound();
  phase_ = Phase::kPulling;
  round_ = plan.round;
  kind_ = plan.kind;
  view_ = plan.view;
  alpha_ = plan.alpha;
  times_ = times;
  ends_at_ = context_->now() + times_.round_deadline;
  deadline_ = ends_at_;
  left_behind_ = false;
  late_sources_.resize(run_->roster_size());
  statistics_->sources.resize(run_->roster_size());
  if (kind_ == RoundKind::kCatchUp) caught_up_.BeginPass(run_->newest_round());
  for (uint32_t row = 0; row < pulls_.size(); ++row) {
    SegmentPull& pull = pulls_[row];
    pull = SegmentPull{};
    if (row >= plan.partners.size() || plan.partners[row].source == own_) continue;
    if (kind_ == RoundKind::kCatchUp && !caught_up_.Needs(row)) continue;
    pull.source = plan.partners[row].source;
    SetState(&pull, PullState::kDue);
    Ask(row);
  }
}

void ReplicaSink::Skip(Round round) {
  GiveUpRound();
  round_ = round;
}

// What was not collected, or delivered and never mixed, is LATE.
void ReplicaSink::GiveUpRound() {
  if (phase_ == Phase::kNone) return;
  AbandonAll(Outcome::kLate);
  const bool failures_are_counted = phase_ == Phase::kCollected || phase_ == Phase::kDelivered;
  for (uint32_t row = 0; row < pulls_.size(); ++row) {
    SegmentPull& pull = pulls_[row];
    if (pull.state == PullState::kLanded) {
      inbox_.Free(row, pull.buffer);
      Count(row, Outcome::kLate);
    } else if (pull.state == PullState::kFailed && !failures_are_counted) {
      Count(row, pull.failure);
    }
  }
  phase_ = Phase::kNone;
}

void ReplicaSink::SetState(SegmentPull* pull, PullState state) {
  open_pulls_ = open_pulls_ + IsOpen(state) - IsOpen(pull->state);
  waiting_pulls_ =
      waiting_pulls_ + (state == PullState::kWaiting) - (pull->state == PullState::kWaiting);
  pull->state = state;
}

// Requests the segment from the pull's source, or from the next one that can be reached.
void ReplicaSink::Ask(uint32_t row) {
  SegmentPull& pull = pulls_[row];
  while (pull.source != own_ && pull.hops < view_->size() &&
         !context_->HasPath(run_->MemberAt(pull.source))) {
    GoToNextSource(row, Outcome::kDead);
  }
  if (pull.source == own_ || pull.hops >= view_->size()) return Fail(&pull, pull.first_failure);
  if (context_->now() >= ends_at_) return Fail(&pull, Outcome::kLate);
  const Member& source = run_->MemberAt(pull.source);
  const std::optional<uint32_t> buffer = inbox_.Open(row, source.node);
  if (!buffer.has_value()) return Fail(&pull, Outcome::kLate);

  SetState(&pull, PullState::kAsked);
  pull.buffer = *buffer;
  pull.failure = Outcome::kNone;
  pull.asked_at = context_->now();
  pull.request = context_->OpenRequest(attach_, source.node, SegmentOf(row), BufferOf(row));
  context_->link(source.node).PullOpened(context_->now());
  WakeBy(pull.asked_at + times_.probe_timeout);
  context_->Emit(StartPull{RequestFor(row, source), attach_, BufferOf(row)});
}

PullRequest ReplicaSink::RequestFor(uint32_t row, const Member& source) const {
  PullRequest request;
  request.peer = source.node;
  request.request_id = pulls_[row].request;
  request.run_key = run_->key();
  request.source = source.info.replica_id;
  request.reader = run_->MemberAt(own_).info.replica_id;
  request.round = round_;
  request.oldest_round = kind_ == RoundKind::kCatchUp ? Round{1} : kNoRound;
  request.segment = SegmentOf(row);
  request.remaining_ms = RemainingMs(ends_at_ - context_->now());
  request.newest_round = run_->newest_round();
  request.rounds_behind_max = Value(round_) - Value(OldestRound(run_->config(), round_));
  if (run_->config().mode == Mode::kAsync) {  // as much as Run::IsPlausible allows
    request.rounds_ahead_max = Value(run_->NewestPossible(context_->now())) - Value(round_);
  }
  return request;
}

// The next source is the source's own source: in hash_cycle that is the schedule without it.
void ReplicaSink::GoToNextSource(uint32_t row, Outcome failure) {
  SegmentPull& pull = pulls_[row];
  if (pull.first_failure == Outcome::kNone) pull.first_failure = failure;
  if (kind_ == RoundKind::kExact) {
    pull.source = own_;
    return;
  }
  ++statistics_->redirects;
  ++pull.hops;
  pull.source =
      run_->PartnersOf(*view_, round_, SegmentOf(row), pull.source, row / segments()).source;
}

void ReplicaSink::Fail(SegmentPull* pull, Outcome outcome) {
  WEIGHTMESH_CHECK(IsOpen(pull->state), "a pull ended twice");
  SetState(pull, PullState::kFailed);
  pull->failure = outcome;
}

// Ends a pull whose data may still come.
void ReplicaSink::Abandon(uint32_t row, Outcome outcome) {
  SegmentPull& pull = pulls_[row];
  inbox_.Quarantine(row, pull.buffer, context_->now());
  context_->Emit(CancelPull{pull.request});
  WakeBy(context_->now() + 2 * times_.round_deadline);
  Fail(&pull, outcome);
}

void ReplicaSink::AbandonAll(Outcome outcome) {
  for (uint32_t row = 0; open_pulls_ > 0 && row < pulls_.size(); ++row) {
    if (IsOpen(pulls_[row].state)) Abandon(row, outcome);
  }
}

void ReplicaSink::Answered(SegmentId segment, uint32_t buffer, const PullAnswer& answer) {
  const uint32_t row = RowOf(segment, buffer);
  if (!inbox_.IsOpen(row, buffer % kBuffersPerPeer)) return;  // its pull is over
  SegmentPull& pull = pulls_[row];
  // Data that was on its way before a cancel still lands. Other answers come too late.
  if (pull.state == PullState::kEnding && answer.verdict != wire::Verdict::kData) return;
  const auto ends = [this, &pull](Outcome failure) {
    SetState(&pull, PullState::kEnding);
    pull.failure = failure;
  };
  switch (answer.verdict) {
    case wire::Verdict::kData:
      SetState(&pull, PullState::kMoving);
      pull.source_round = answer.round;
      return;
    case wire::Verdict::kQueued:
      SetState(&pull, PullState::kQueued);
      WakeBy(context_->now() + times_.probe_timeout);
      return;
    case wire::Verdict::kWaiting:
      SetState(&pull, PullState::kWaiting);
      pull.source_round = answer.round;
      WakeBy(context_->now() + times_.probe_timeout);
      if (kind_ != RoundKind::kCatchUp && late_sources_[pull.source] == answer.round) {
        Abandon(row, Outcome::kLate);
      } else {
        late_sources_[pull.source].reset();
      }
      break;
    case wire::Verdict::kGone:
      ends(Outcome::kGone);
      break;
    case wire::Verdict::kSkipped:
      ends(Outcome::kSkipped);
      break;
    case wire::Verdict::kBusy:
      ends(Outcome::kBusy);
      break;
    case wire::Verdict::kDead:
      ends(Outcome::kDead);
      break;
  }
  FinishCollect();
}

void ReplicaSink::Ended(SegmentId segment, uint32_t buffer, PullEnd end) {
  const uint32_t row = RowOf(segment, buffer);
  const Inbox::Closed closed = inbox_.Close(row, buffer % kBuffersPerPeer, end == PullEnd::kLanded);
  LinkStatistics& link = context_->link(closed.peer);
  link.PullClosed(context_->now());
  if (!closed.was_open) return;
  SegmentPull& pull = pulls_[row];
  const bool is_final = pull.failure == Outcome::kGone || pull.failure == Outcome::kBusy;
  if (end == PullEnd::kLanded) {
    SetState(&pull, PullState::kLanded);
    CountLanded(row, pull, &link);
  } else if (end == PullEnd::kNoRoom) {
    Fail(&pull, Outcome::kBusy);  // A limit of this daemon: it says nothing about the source.
  } else if (end == PullEnd::kNoData && is_final) {
    ++statistics_->sources[pull.source].failed;
    Fail(&pull, pull.failure);
  } else {
    const bool broken = end == PullEnd::kFailed;
    if (broken) context_->PullFailed(closed.peer, times_.probe_timeout);
    ++statistics_->sources[pull.source].failed;
    SetState(&pull, PullState::kDue);
    GoToNextSource(row, broken || pull.failure == Outcome::kNone ? Outcome::kDead : pull.failure);
    Ask(row);
  }
  FinishCollect();
}

void ReplicaSink::CountLanded(uint32_t row, const SegmentPull& pull, LinkStatistics* link) {
  const uint32_t segment = Value(SegmentOf(row));
  const uint64_t bytes = segment_bytes_[segment];
  const uint64_t us = absl::ToInt64Microseconds(context_->now() - pull.asked_at);
  statistics_->bytes_received += bytes;
  statistics_->pull_time_us.Add(us);
  statistics_->segments[segment].bytes_received += bytes;
  statistics_->sources[pull.source].bytes += bytes;
  link->bytes_received += bytes;
  link->pull_time_us.Add(us);
  ++link->pulls_landed;
}

}  // namespace weightmesh
