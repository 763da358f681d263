// ExactAgreement: the short way of weightmesh_consensus, which costs as much as an all-reduce. Core
// thread.
//
//   1. Each replica says that it is ready, and waits until all are. Meanwhile it is idle in the
//      rounds of those that still train: it pulls nothing, and they pass over it.
//   2. The replicas follow the tree of core/run/exact_tree.h, from the latest round at which one
//      has become ready. A barrier has one round without pulls instead. Outdated weights
//      (core/replica/standing.h) are left out of the mean.
//   3. Each replica tells a hash of its weights, and waits until all others have told the same.
//
// A replica withdraws if the members change, if a segment is refused or fails again and again, or
// if the tree stands still. The others follow it. Agreement (core/run/agreement.h) then ends the
// consensus by gossip. So it does if a daemon or a trainer is too old for the tree.
//
// Two daemons may decide step 1 differently. That is safe, because step 3 then fails. Each value is
// an average of published ones at all times, so a replica may die at any moment.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "absl/types/span.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/replica/round_plan.h"
#include "daemon/core/replica/step_context.h"
#include "daemon/core/run/agreement.h"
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
  void Begin(ConsensusWay way, Round round);
  // The trainer has ended a round of the consensus.
  void Meet(const MeetingRequested& meeting);
  // The replica publishes the round of `plan`, whose partners are not set yet. Returns true if this
  // has set them.
  bool Publish(RoundPlan* plan, bool gives_up);
  void Mixed(Round round, const MixSummary& mix);
  // Looks at the time, and at what the others have said. `moved_at`: when this replica's data last
  // moved.
  void Decide(absl::Time moved_at);
  absl::Time next_deadline() const { return is_averaging() ? beat_at_ : absl::InfiniteFuture(); }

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

 private:
  enum class Phase : uint8_t { kNone, kReady, kAveraging, kVoted, kAgreed };

  Member& own() const { return *run_->Find(replica_); }
  // Those that take part in `round` and live, as numbers in the run's roster.
  std::vector<uint32_t> MembersIn(Round round) const;
  bool IsReady(const ReplicaInfo& info) const;
  void AwaitOthers();
  void BeginTree(Round first);
  void WatchOthers();
  void WatchProgress(absl::Time moved_at);
  void Withdraw(absl::string_view reason);

  const ReplicaId replica_;
  Run* const run_;
  StepContext* const context_;
  const absl::Span<const uint64_t> segment_bytes_;
  Phase phase_ = Phase::kNone;
  ConsensusWay way_ = ConsensusWay::kGossip;
  Round next_{};
  Round agreed_at_{};  // the end of the last tree that succeeded
  absl::Time ready_since_;

  // From step 2 on.
  std::vector<uint32_t> members_;
  std::vector<TreeRound> rounds_;  // sources are indexes into members_
  Round first_{};
  Round last_{};
  uint64_t progress_ = 0;  // grows while any member works
  absl::Time progress_at_;
  absl::Time told_at_;
  absl::Time beat_at_;  // the next look at the progress
};

}  // namespace weightmesh
