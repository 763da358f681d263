// ExactAgreement: the short way of weightmesh_consensus, which costs as much as an all-reduce. Core
// thread.
//
//   1. Each caller says that it is ready, and waits as core/run/consensus_decision.h decides.
//   Meanwhile it is
//      idle in the rounds of those that still train: it pulls nothing, and they pass over it.
//   2. The members follow the tree of core/run/exact_tree.h, from the latest round at which one has
//      become ready. A barrier has one round without pulls instead. Outdated weights
//      (core/consensus/staleness_tracker.h) are left out of the mean.
//   3. Each member tells a hash of its weights, and waits until all others have told the same.
//
// Two daemons may decide step 1 differently. Their plans then have different keys, and the callers
// begin again, as they do when a member dies. Each value is an average of published ones at all
// times, so a replica may die at any moment.
//
// Beside a daemon or a trainer of an earlier release the tree needs all replicas. If it fails then,
// or again and again, or if weights are unusable, a replica withdraws and the others follow it.
// Agreement (core/run/agreement.h) then ends the consensus by gossip.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "absl/types/span.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/round/round_plan.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/agreement.h"
#include "daemon/core/run/consensus_decision.h"
#include "daemon/core/run/exact_tree.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

class ExactAgreement {
 public:
  // `run`, `context` and `segment_bytes` must outlive this. All methods below require that
  // `replica` is a member of the run.
  ExactAgreement(ReplicaId replica, Run* run, StepContext* context,
                 absl::Span<const uint64_t> segment_bytes)
      : replica_(replica), run_(run), context_(context), segment_bytes_(segment_bytes) {}

  // The trainer begins a consensus, and would publish `round` next.
  void Begin(ConsensusWay way, Round round, ConsensusCall call, absl::Duration patience);
  // The trainer has ended a round of the consensus.
  void Meet(const MeetingRequested& meeting);
  // The replica publishes the round of `plan`, whose partners are not set yet. Returns true if this
  // has set them.
  bool Publish(RoundPlan* plan, bool gives_up);
  void Mixed(Round round, const MixSummary& mix);
  // Looks at the time, and at what the others have said. `moved_at`: when this replica's data last
  // moved. `is_meeting`: the trainer waits between two rounds.
  void Decide(absl::Time moved_at, bool is_meeting);
  absl::Time next_deadline(bool is_meeting) const;

  // Whether the trainer must wait for the others, in step 1 or 3.
  bool waits() const {
    return phase_ == Phase::kVoted || (phase_ == Phase::kReady && next_ == kNoRound);
  }
  bool is_ready() const { return phase_ == Phase::kReady; }
  // In step 1: since when. Otherwise InfiniteFuture.
  absl::Time ready_since() const {
    return phase_ == Phase::kReady ? ready_since_ : absl::InfiniteFuture();
  }
  // In steps 2 and 3.
  bool is_averaging() const { return phase_ == Phase::kAveraging || phase_ == Phase::kVoted; }
  // The round that the trainer must publish next; kNoRound: this does not decide that.
  Round next_round() const { return next_; }
  // Where all stop, once that is known.
  std::optional<Agreement::End> end() const;
  // Of the newest call. It has no meeting before step 2, and if it needs all replicas.
  const std::optional<ConsensusDecision>& meeting() const { return meeting_; }
  ConsensusState state() const;
  // The live replicas that are no members of that meeting, as numbers in the run's roster.
  const std::vector<uint32_t>& absent() const { return absent_; }

 private:
  // kBroken: the tree has failed, and the trainer ends its round before it is ready again.
  enum class Phase : uint8_t { kNone, kReady, kAveraging, kVoted, kBroken, kAgreed };

  Member& own() const { return *run_->Find(replica_); }
  ConsensusCall& call() const { return own().info.attendance.call; }
  // Those that take part in `round` and live, as numbers in the run's roster.
  std::vector<uint32_t> MembersIn(Round round) const;
  void BeginTree(Round first, absl::Span<const uint32_t> receivers, bool is_barrier);
  bool HasLeftTree(const ReplicaInfo& other) const;
  void WatchOthers();
  void WatchProgress(absl::Time moved_at);
  // Both end the tree. Gossip can go round a broken path, so Fail prefers it if all have called.
  void Retry(absl::string_view reason);
  void Fail(absl::string_view reason) { absent_.empty() ? Withdraw(reason) : Retry(reason); }
  void BeginAgain();
  void Withdraw(absl::string_view reason);
  void Inform(absl::string_view text);

  // exact_agreement_meeting.cc. `numbers` are those of the live replicas in the run's roster.
  bool IsReady(const ReplicaInfo& info) const;
  Round Unpublished() const;
  void AnnounceRound();
  void AwaitOthers();
  Round FirstRoundOf(absl::Span<const uint32_t> members);
  void PlanTreeOfAll(const std::vector<uint32_t>& numbers);
  void FollowMeeting(absl::Span<const Attendee> attendees, absl::Span<const uint32_t> numbers);
  void EndWithoutMean(ConsensusState state);
  void PlanTree(ConsensusDecision meeting, absl::Span<const uint32_t> numbers);

  const ReplicaId replica_;
  Run* const run_;
  StepContext* const context_;
  const absl::Span<const uint64_t> segment_bytes_;
  Phase phase_ = Phase::kNone;
  ConsensusWay way_ = ConsensusWay::kGossip;
  Round next_{};
  Round agreed_at_{};        // the end of the last tree that succeeded
  uint64_t agreed_key_ = 0;  // and its key

  // Of the newest call.
  Round called_from_{};
  absl::Duration patience_;
  absl::Time ready_since_;
  absl::Time half_since_;  // ConsensusDecision::has_half; InfiniteFuture while that is false
  absl::Time looks_at_;
  bool needs_all_ = true;
  uint32_t tries_ = 0;  // trees that have failed
  std::optional<ConsensusState> ended_as_;

  // From step 2 on.
  std::optional<ConsensusDecision> meeting_;
  std::vector<uint32_t> absent_;
  std::vector<uint32_t> members_;
  std::vector<TreeRound> rounds_;  // sources are indexes into members_; empty in a barrier
  Round first_{};
  Round last_{};
  uint64_t progress_ = 0;  // grows while any member works
  absl::Time progress_at_;
  absl::Time told_at_;
  absl::Time beat_at_;  // the next look at the progress
};

}  // namespace weightmesh
