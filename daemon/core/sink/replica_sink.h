// ReplicaSink: a local replica's pulls, their outcomes, and what its trainer gets to mix. Core
// thread.
//
// Every segment of a round is pulled from the sources that the schedule names. If a source is
// dead, silent or has skipped the round, the pull is redirected to the source's own source. When
// the trainer collects the round, each pull gets one outcome and at most one inbox buffer, and
// both stay as they are until it has mixed (daemon/RULES.md, "A round").
//
// A round deadline that the trainer gave is a hard limit. Without one the round *follows progress*:
// replica_sink_deadlines.cc has the rules. round_rules.h has a class for each kind of round.
#pragma once

#include <algorithm>
#include <cstdint>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "absl/time/time.h"
#include "absl/types/span.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/run.h"
#include "daemon/core/sink/arrival_watch.h"
#include "daemon/core/sink/inbox.h"
#include "daemon/core/sink/pull_window.h"
#include "daemon/core/sink/round_rules.h"
#include "daemon/core/sink/site_distance.h"

namespace weightmesh {

class ReplicaSink {
 public:
  // All pointers must outlive the sink; `own` is this replica's number in the run's roster;
  // `segment_bytes` has one row for each segment. REQUIRES: run->started().
  ReplicaSink(AttachId attach, uint32_t own, Run* run, StepContext* context,
              ReplicaStatistics* statistics, std::vector<uint64_t> segment_bytes,
              bool follows_progress);

  // Starts the pulls of a round. If the trainer has not mixed the round before, that one is given
  // up: its pulls count as LATE.
  void Begin(const RoundPlan& plan, const DerivedTimes& times);
  // Gives up the round before like Begin, and pulls nothing.
  void Skip(Round round);
  // The trainer wants to mix `round`. TakeDelivery has it now, or when the last pull has ended, or
  // at the deadline. With `may_defer`, in overlap and async, a round whose pulls still run goes on
  // instead: TakeDeferral is true then, once, and the trainer collects again after its next step.
  void Collect(Round round, bool may_defer);
  // Nobody will collect the round. Its pulls end as if the trainer waited for them from now on.
  void LimitWait() { collected_at_ = std::min(collected_at_, context_->now()); }
  bool TakeDeferral() { return std::exchange(has_deferral_, false); }
  // What a collect has brought; once for each round. Its rows live until the next round begins.
  std::optional<Deliver> TakeDelivery();
  // The trainer has mixed `round`.
  MixSummary Mixed(Round round, absl::Span<const MixedSegmentResult> results);
  // Instead, in a round of the tree: the corrupt segments are pulled again, and TakeDelivery has
  // the round once more.
  void PullAgain(Round round, absl::Span<const MixedSegmentResult> results);
  // The tree has failed. If the present round is one of it, its open pulls are LATE.
  void EndTreeRound();

  // An agreement begins: distances from before it do not count.
  void ForgetDistances() { agreement_.ForgetDistances(); }
  // Another replica has read a segment of this one. It may publish only when it has them all.
  void SegmentWasSent() { progress_at_ = context_->now(); }

  // From the transport, for the request of `segment` into `buffer`.
  void Answered(SegmentId segment, uint32_t buffer, const PullAnswer& answer);
  void Ended(SegmentId segment, uint32_t buffer, PullEnd end);

  // Ends all pulls as CANCELLED: the replica leaves or died.
  void Cancel();
  // The same, but if the trainer waits for the round, it gets what has landed: TakeDelivery has it.
  void CutShort();
  // A delivery without any segment, for a collect of a round in which this replica takes no part
  // any more. Gives up the round before like Begin.
  Deliver DeliverNothing(Round round);

  void Tick();
  // May be early.
  absl::Time next_deadline() const { return next_deadline_; }

  // Whether the transport writes into no inbox buffer.
  bool IsIdle() const { return inbox_.IsIdle(); }
  // The round that has pulls without an outcome; kNoRound: there is none.
  Round pulled_round() const { return open_pulls_ > 0 ? round_ : kNoRound; }
  // Whether data is on its way.
  bool is_receiving() const { return window_.is_receiving(); }
  // Of the present round.
  uint64_t bytes_due() const { return bytes_due_; }
  uint64_t bytes_landed() const { return bytes_landed_; }
  // The bytes of a whole round, and their time at the measured rate; zero before that is known.
  uint64_t round_bytes() const { return run_->config().peers * model_bytes_; }
  absl::Duration TransferTime() const;
  absl::Duration busy_time() const { return window_.busy_time(); }
  const Shortfall& shortfall() const { return arrivals_.shortfall(); }
  // Whether a pull of the last collected round ended GONE: the others are far ahead of this
  // replica.
  bool left_behind() const { return left_behind_; }
  // No pull waits for this source until it publishes again.
  void NoteLateSource(uint32_t source);
  // The records of the present round's data, each field at its largest.
  const StepRecord& heard() const { return heard_; }
  // Newest round that the trainer has mixed.
  Round mixed_round() const { return mixed_round_; }

  const CatchUpProgress& caught_up() const { return catch_up_.progress(); }

 private:
  // The life of a round. Each phase follows from the one before; Begin and Skip start anew from
  // any, and a deferral goes back to kPulling.
  enum class Phase : uint8_t {
    kNone,        // nothing to collect or to mix
    kPulling,     // Begin: the pulls run, and the trainer computes
    kCollecting,  // Collect: the trainer waits for the pulls
    kCollected,   // every pull has its outcome
    kDelivered,   // TakeDelivery: the trainer mixes. Mixed ends the round.
  };

  RoundRules* RulesOf(RoundKind kind);
  const RoundRules::Traits& traits() const { return rules_->traits(); }
  bool repeats() const { return traits().fallback == RoundRules::Fallback::kRepeat; }
  static PullWindow::Use UseOf(PullState state);
  bool WaitsForAllPulls() const;
  bool FollowsProgress() const { return follows_progress_ || repeats(); }

  uint32_t segments() const { return static_cast<uint32_t>(segment_bytes_.size()); }
  SegmentId SegmentOf(uint32_t row) const { return SegmentId{row % segments()}; }
  // The arena's inbox buffer of the pull in `row`, and the way back.
  uint32_t BufferOf(uint32_t row) const {
    return row / segments() * kBuffersPerPeer + pulls_[row].buffer;
  }
  uint32_t RowOf(SegmentId segment, uint32_t buffer) const {
    return buffer / kBuffersPerPeer * segments() + Value(segment);
  }

  void SetState(SegmentPull* pull, PullState state);
  void StartPulls(const RoundPlan& plan, bool go_first);
  void Route(uint32_t row);
  void AskQueued();
  void Ask(uint32_t row);
  void Refused(uint32_t row, Outcome verdict);
  void FailQueued(uint32_t source, Outcome outcome);
  void Quarantine(uint32_t row);
  PullRequest RequestFor(uint32_t row, const Member& source) const;
  void GoToNextSource(uint32_t row, Outcome failure);
  void Fail(SegmentPull* pull, Outcome outcome);
  void Abandon(uint32_t row, Outcome outcome);
  void AbandonAll(Outcome outcome);
  void GiveUpRound();

  void FailOrRepeat(uint32_t row, Outcome outcome);
  void Pause(uint32_t row);
  void RepeatPulls();

  absl::Time SilentSince(const SegmentPull& pull) const;
  bool SourceIsSilent(const SegmentPull& pull);
  bool SourceWasLate(const SegmentPull& pull) const;
  void LeaveSilentSources();
  void MeasureUplink();
  absl::Time HardDeadline() const;
  absl::Time EndOfPatience();
  absl::Time StragglersBeginAt() const;
  bool GoesOnAfterStep();
  absl::Duration StuckAfter(NodeId peer) const;
  void MeetDeadline();
  void WakeBy(absl::Time deadline) { next_deadline_ = std::min(next_deadline_, deadline); }
  void ScheduleTick();

  void FinishCollect();
  void EndGrace();
  void Freeze();
  void TellShares();
  void Count(uint32_t row, Outcome outcome);
  void CountLanded(uint32_t row, const SegmentPull& pull, LinkStatistics* link);
  void WatchHeal(bool with_returned);

  const AttachId attach_;
  const uint32_t own_;
  Run* const run_;
  StepContext* const context_;
  ReplicaStatistics* const statistics_;
  const std::vector<uint64_t> segment_bytes_;
  const uint64_t model_bytes_;
  const bool follows_progress_;

  const RoundRules::Reader reader_ = {own_, run_, context_};
  const std::unique_ptr<TrainingRound> training_ = run_->config().has_global_model()
                                                       ? std::make_unique<EmptyRound>(reader_)
                                                       : std::make_unique<TrainingRound>(reader_);
  AgreementRound agreement_{reader_};
  ExactRound exact_{reader_};
  CatchUpRound catch_up_{reader_, segment_bytes_.size()};
  FirstCopyRound first_copy_{reader_};

  // The round.
  Phase phase_ = Phase::kNone;
  Round round_{};
  RoundRules* rules_ = training_.get();
  std::shared_ptr<const RoundView> view_;
  double alpha_ = 0;
  TreeDelivery tree_;
  StepRecord record_;
  StepRecord heard_;
  DerivedTimes times_;
  absl::Time began_at_;
  absl::Time collected_at_;   // first; InfiniteFuture until then
  absl::Time progress_at_;    // when a segment last came or went
  absl::Time hard_deadline_;  // InfiniteFuture if the round follows progress
  absl::Time grace_ends_at_ = absl::InfiniteFuture();  // overlap, async: of the present collect
  bool may_defer_ = false;
  bool has_deferral_ = false;
  bool was_deferred_ = false;
  bool last_was_deferred_ = false;  // the round before
  bool ran_out_of_time_ = false;    // the deadline has ended transfers that made progress
  uint64_t bytes_due_ = 0;
  uint64_t bytes_landed_ = 0;
  std::vector<SegmentPull> pulls_;  // by row, as in RoundPlan
  uint32_t open_pulls_ = 0;         // without an outcome
  std::vector<FrozenSegment> frozen_segments_;

  // What outlives a round.
  Inbox inbox_;
  PullWindow window_;
  SiteDistance site_distance_;
  ArrivalWatch arrivals_{run_->config().has_global_model()};
  // With sites: how long the uplink needs for a round, and how many replicas share it.
  absl::Duration uplink_time_;
  uint32_t site_size_ = 0;
  bool left_behind_ = false;
  Round mixed_round_{};
  // By number in the roster: the newest round that a source had published when this replica missed
  // a deadline because of it. Until the source publishes another one, its pulls are LATE at once.
  std::vector<std::optional<Round>> late_sources_;
  absl::Time next_deadline_ = absl::InfiniteFuture();
  absl::Time awake_since_ = absl::InfinitePast();  // this daemon stood still until then
};

}  // namespace weightmesh
