// The way of a pull: from the first source that is asked to its outcome.
#include "daemon/core/sink/replica_sink.h"

#include <algorithm>
#include <limits>
#include <numeric>
#include <utility>

#include "daemon/core/base/check.h"
#include "daemon/core/run/sites.h"

namespace weightmesh {
namespace {

// How often a trainer may find corrupt segments in one round of the tree.
constexpr uint8_t kCorruptDeliveriesMax = 4;

uint32_t RemainingMs(absl::Duration left) {
  const int64_t ms = absl::ToInt64Milliseconds(left);
  return static_cast<uint32_t>(std::clamp<int64_t>(ms, 1, std::numeric_limits<int32_t>::max()));
}

}  // namespace

ReplicaSink::ReplicaSink(AttachId attach, uint32_t own, Run* run, StepContext* context,
                         ReplicaStatistics* statistics, std::vector<uint64_t> segment_bytes,
                         bool follows_progress)
    : attach_(attach),
      own_(own),
      run_(run),
      context_(context),
      statistics_(statistics),
      segment_bytes_(std::move(segment_bytes)),
      model_bytes_(std::accumulate(segment_bytes_.begin(), segment_bytes_.end(), uint64_t{0})),
      follows_progress_(follows_progress),
      pulls_(run->config().peers * segment_bytes_.size()),
      frozen_segments_(pulls_.size()),
      inbox_(pulls_.size()),
      window_(run, context, &segment_bytes_) {}

RoundRules* ReplicaSink::RulesOf(RoundKind kind) {
  switch (kind) {
    case RoundKind::kAgreement:
      return &agreement_;
    case RoundKind::kExact:
      return &exact_;
    case RoundKind::kCatchUp:
      return &catch_up_;
    case RoundKind::kFirstCopy:
      return &first_copy_;
    case RoundKind::kTraining:
      break;
  }
  return training_.get();
}

void ReplicaSink::Begin(const RoundPlan& plan, const DerivedTimes& times) {
  GiveUpRound();
  MeasureUplink();
  rules_ = RulesOf(plan.kind);
  if (rules_ != &agreement_) ForgetDistances();
  rules_->Begin(plan);
  if (traits().trains) {
    // The window's rate leaves out the time of each segment's first piece. A warning needs it all.
    const double seconds = absl::ToDoubleSeconds(progress_at_ - began_at_);
    const double mean = seconds > 0 ? static_cast<double>(bytes_landed_) / seconds : window_.rate();
    arrivals_.RoundBegins(context_->now(), std::min(mean, window_.rate()));
  }
  phase_ = Phase::kPulling;
  round_ = plan.round;
  view_ = plan.view;
  alpha_ = plan.alpha;
  tree_ = {};
  if (repeats() && !plan.partners.empty()) {
    tree_ = {plan.tree.copies, plan.tree.wants_digest, kCorruptDeliveriesMax};
  }
  record_ = plan.record;
  heard_ = {record_.lineage};
  times_ = times;
  began_at_ = progress_at_ = context_->now();
  collected_at_ = absl::InfiniteFuture();
  hard_deadline_ = HardDeadline();
  ran_out_of_time_ = false;
  last_was_deferred_ = std::exchange(was_deferred_, false);
  bytes_due_ = bytes_landed_ = 0;
  left_behind_ = false;
  late_sources_.resize(run_->roster_size());
  statistics_->sources.resize(run_->roster_size());
  std::fill(pulls_.begin(), pulls_.end(), SegmentPull{});
  window_.Begin(hard_deadline_, view_.get(), own_);
  StartPulls(plan, /*go_first=*/true);
  StartPulls(plan, /*go_first=*/false);
}

// Starts the pulls that go first, or all others, in the order of the round.
void ReplicaSink::StartPulls(const RoundPlan& plan, bool go_first) {
  const size_t rows = std::min(pulls_.size(), plan.partners.size());
  const uint32_t first = FirstSegmentOf(round_, segments());
  for (uint32_t place = 0; place < segments(); ++place) {
    const uint32_t segment = (first + place) % segments();
    for (uint32_t row = segment; row < rows; row += segments()) {
      if (plan.partners[row].source == own_) continue;
      const auto choice = rules_->Choose(row, plan.partners[row].source);
      if (!choice.has_value() || choice->goes_first != go_first) continue;
      pulls_[row].source = choice->source;
      bytes_due_ += segment_bytes_[segment];
      SetState(&pulls_[row], PullState::kDue);
      Route(row);
    }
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

PullWindow::Use ReplicaSink::UseOf(PullState state) {
  if (!IsOpen(state) || state == PullState::kDue || state == PullState::kPaused)
    return PullWindow::Use::kNone;
  return AwaitsSnapshot(state) ? PullWindow::Use::kWaiting : PullWindow::Use::kInFlight;
}

void ReplicaSink::SetState(SegmentPull* pull, PullState state) {
  open_pulls_ = open_pulls_ + IsOpen(state) - IsOpen(pull->state);
  if (UseOf(state) != UseOf(pull->state)) {
    const auto row = static_cast<uint32_t>(pull - pulls_.data());
    window_.Change(row, pull->source, UseOf(pull->state), UseOf(state));
  }
  if (UseOf(pull->state) == PullWindow::Use::kWaiting) pull->waited_until = context_->now();
  pull->state = state;
}

// Asks the pull's source, or the next one that can be reached, when the window has room.
void ReplicaSink::Route(uint32_t row) {
  SegmentPull& pull = pulls_[row];
  if (repeats()) {
    if (!context_->HasPath(run_->MemberAt(pull.source))) return Pause(row);
    if (window_.Admit(row, pull.source)) Ask(row);
    return;
  }
  while (pull.source != own_ && pull.hops < view_->size()) {
    const Member& source = run_->MemberAt(pull.source);
    if (!context_->HasPath(source)) {
      GoToNextSource(row, Outcome::kDead);
    } else if (rules_->PassesOver(pull, round_)) {
      GoToNextSource(row, Outcome::kNone);
    } else {
      if (window_.Admit(row, pull.source)) Ask(row);
      return;
    }
  }
  if (pull.first_failure != Outcome::kNone) return Fail(&pull, pull.first_failure);
  ++statistics_->pulls_needless;
  SetState(&pull, PullState::kNone);
}

void ReplicaSink::AskQueued() {
  while (const std::optional<uint32_t> row = window_.TakeNext()) {
    context_->HasPath(run_->MemberAt(pulls_[*row].source)) ? Ask(*row) : Route(*row);
  }
}

void ReplicaSink::Ask(uint32_t row) {
  SegmentPull& pull = pulls_[row];
  if (context_->now() >= hard_deadline_) return Fail(&pull, Outcome::kLate);
  const Member& source = run_->MemberAt(pull.source);
  const std::optional<uint32_t> buffer = inbox_.Open(row, source.node);
  if (!buffer.has_value()) return FailOrRepeat(row, Outcome::kLate);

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
  request.oldest_round = rules_->OldestWanted(round_);
  request.segment = SegmentOf(row);
  request.takes_push = true;
  request.round_trip_us =
      static_cast<uint32_t>(absl::ToInt64Microseconds(context_->LeastRoundTrip(source.node)));
  request.record = record_;
  request.remaining_ms =
      RemainingMs(std::min(hard_deadline_ - context_->now(), times_.round_deadline));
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
  if (traits().fallback == RoundRules::Fallback::kNone) {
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
  if (outcome == Outcome::kLate && window_.IsWaitingFor(pull->source)) {
    pull->why_late = ShortfallCause::kLateSource;
  } else if (context_->now() >= hard_deadline_) {
    pull->why_late = ShortfallCause::kDeadline;
  } else if (!WaitsForAllPulls() && !may_defer_) {
    pull->why_late = ShortfallCause::kShortSteps;
  }
  SetState(pull, PullState::kFailed);
  pull->failure = outcome;
}

void ReplicaSink::FailQueued(uint32_t source, Outcome outcome) {
  while (const std::optional<uint32_t> row = window_.TakeQueued(source)) {
    Fail(&pulls_[*row], outcome);
  }
}

// Ends a request whose data may still come.
void ReplicaSink::Quarantine(uint32_t row) {
  inbox_.Quarantine(row, pulls_[row].buffer, context_->now());
  context_->Emit(CancelPull{pulls_[row].request});
  WakeBy(context_->now() + 2 * times_.round_deadline);
}

void ReplicaSink::Abandon(uint32_t row, Outcome outcome) {
  if (pulls_[row].state != PullState::kPaused) Quarantine(row);
  Fail(&pulls_[row], outcome);
}

void ReplicaSink::AbandonAll(Outcome outcome) {
  grace_ends_at_ = absl::InfiniteFuture();
  if (open_pulls_ == 0) return;
  for (uint32_t source : window_.sources()) FailQueued(source, outcome);
  for (uint32_t row = 0; open_pulls_ > 0 && row < pulls_.size(); ++row) {
    if (IsOpen(pulls_[row].state)) Abandon(row, outcome);
  }
}

void ReplicaSink::Answered(SegmentId segment, uint32_t buffer, const PullAnswer& answer) {
  const uint32_t row = RowOf(segment, buffer);
  if (answer.verdict == wire::Verdict::kData) {
    window_.TransferBegan(row, buffer % kBuffersPerPeer, &context_->link(answer.peer));
  }
  if (!inbox_.IsOpen(row, buffer % kBuffersPerPeer)) return;  // its pull is over
  SegmentPull& pull = pulls_[row];
  run_->Hear(answer.peer, run_->MemberAt(pull.source).info.replica_id, answer.record);
  // Data that was on its way before a cancel still lands. Other answers come too late.
  const bool is_cancelled = pull.state == PullState::kEnding || pull.state == PullState::kRenewing;
  if (is_cancelled && answer.verdict != wire::Verdict::kData) return;
  const auto ends = [this, &pull](Outcome failure) {
    SetState(&pull, PullState::kEnding);
    pull.failure = failure;
  };
  switch (answer.verdict) {
    case wire::Verdict::kData:
      SetState(&pull, PullState::kMoving);
      pull.source_round = answer.round;
      if (answer.record.IsInRange()) heard_.Raise(answer.record);
      return;
    case wire::Verdict::kQueued:
      SetState(&pull, PullState::kQueued);
      WakeBy(context_->now() + times_.probe_timeout);
      return;
    case wire::Verdict::kWaiting:
      SetState(&pull, PullState::kWaiting);
      pull.source_round = answer.round;
      WakeBy(context_->now() + times_.probe_timeout);
      if (traits().is_in_step && late_sources_[pull.source] == answer.round) {
        FailQueued(pull.source, Outcome::kLate);
        Abandon(row, Outcome::kLate);
      } else {
        late_sources_[pull.source].reset();
      }
      break;
    case wire::Verdict::kGone:
      ends(Outcome::kGone);
      break;
    case wire::Verdict::kSkipped:
      // An idle source has published the round. Its marks tell of the consensus in which it waits.
      if ((answer.record.round == Value(round_) || run_->config().mode == Mode::kAsync) &&
          answer.record.lineage == record_.lineage && answer.record.IsInRange()) {
        heard_.Raise(answer.record);
      }
      ends(Outcome::kSkipped);
      break;
    case wire::Verdict::kBusy:
      ends(Outcome::kBusy);
      break;
    case wire::Verdict::kDead:
      ends(Outcome::kDead);
      break;
  }
  AskQueued();
  FinishCollect();
}

void ReplicaSink::Ended(SegmentId segment, uint32_t buffer, PullEnd end) {
  const uint32_t row = RowOf(segment, buffer);
  const Inbox::Closed closed = inbox_.Close(row, buffer % kBuffersPerPeer, end == PullEnd::kLanded);
  LinkStatistics& link = context_->link(closed.peer);
  link.PullClosed(context_->now());
  window_.TransferEnded(row, buffer % kBuffersPerPeer, end == PullEnd::kLanded, &link);
  if (!closed.was_open) return;
  SegmentPull& pull = pulls_[row];
  const uint32_t source = pull.source;
  if (end == PullEnd::kLanded) {
    SetState(&pull, PullState::kLanded);
    window_.Landed(source);
    CountLanded(row, pull, &link);
  } else if (end == PullEnd::kNoRoom) {
    // A limit of this daemon: it says nothing about the source.
    FailOrRepeat(row, Outcome::kBusy);
  } else if (end == PullEnd::kFailed) {
    context_->PullFailed(closed.peer, times_.probe_timeout);
    Refused(row, Outcome::kDead);
  } else if (pull.state == PullState::kRenewing || pull.state == PullState::kMoving) {
    // kMoving: the data had just begun to come when the request was cancelled.
    Ask(row);
  } else {
    const Outcome verdict = pull.failure == Outcome::kNone ? Outcome::kDead : pull.failure;
    Refused(row, verdict);
    // The source would say the same of its other segments, unless it is only busy.
    while (verdict != Outcome::kBusy && end == PullEnd::kNoData) {
      const std::optional<uint32_t> queued = window_.TakeQueued(source);
      if (!queued.has_value()) break;
      Refused(*queued, verdict);
    }
  }
  AskQueued();
  FinishCollect();
}

// The pull's source does not send the segment.
void ReplicaSink::Refused(uint32_t row, Outcome verdict) {
  SegmentPull& pull = pulls_[row];
  const bool is_idle = verdict == Outcome::kSkipped && traits().trains &&
                       IsIdleIn(run_->MemberAt(pull.source).info, round_);
  statistics_->sources[pull.source].failed += is_idle ? 0 : 1;
  if (repeats()) return FailOrRepeat(row, verdict);
  if (verdict == Outcome::kGone || verdict == Outcome::kBusy) return Fail(&pull, verdict);
  SetState(&pull, PullState::kDue);
  GoToNextSource(row, is_idle ? Outcome::kNone : verdict);
  Route(row);
}

void ReplicaSink::CountLanded(uint32_t row, const SegmentPull& pull, LinkStatistics* link) {
  const uint32_t segment = Value(SegmentOf(row));
  const uint64_t bytes = segment_bytes_[segment];
  const uint64_t us = absl::ToInt64Microseconds(context_->now() - pull.asked_at);
  progress_at_ = context_->now();
  bytes_landed_ += bytes;
  statistics_->bytes_received += bytes;
  statistics_->pull_time_us.Add(us);
  statistics_->segments[segment].bytes_received += bytes;
  statistics_->sources[pull.source].bytes += bytes;
  CountReceivedBySite(run_->MemberAt(pull.source).info, bytes, &run_->MemberAt(own_).info);
  link->bytes_received += bytes;
  link->pull_time_us.Add(us);
  ++link->pulls_landed;
  rules_->Landed(pull, round_, bytes);
}

}  // namespace weightmesh
