// ExactAgreement: the short way of weightmesh_consensus, for replicas that all begin it in the same
// round. Core thread.
//
//   1. Each replica proposes its next round, and waits until all others have proposed the same.
//   2. ceil(log2 n) rounds follow the graph of core/run/exact_graph.h. Then all hold the mean.
//   3. One round of the run's schedule measures the distance that is left.
//   4. Each replica says whether that is small enough, and waits until all others have said so.
//
// If a replica comes, goes or is late, or a pull fails, the replicas withdraw their proposals.
// Agreement (core/run/agreement.h) runs all the while, and then ends the consensus by itself. Two
// daemons may decide step 1 differently. That is safe, because step 4 then fails.
//
// In step 1 a replica waits before it publishes. If another one publishes meanwhile, the wait ends
// within probe_timeout, so that nobody misses a deadline because of it.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>

#include "absl/time/time.h"
#include "daemon/core/replica/round_plan.h"
#include "daemon/core/replica/step_context.h"
#include "daemon/core/run/agreement.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

class ExactAgreement {
 public:
  // `run` and `context` must outlive this. All methods below require that `replica` is a member of
  // the run.
  ExactAgreement(ReplicaId replica, Run* run, StepContext* context)
      : replica_(replica), run_(run), context_(context) {}

  // The others may end a round so much later than this replica, beyond round_deadline.
  void set_lag_max(absl::Duration lag) { lag_max_ = lag; }
  // The trainer begins a consensus, and publishes `round` next.
  void Propose(Round round);
  // The replica publishes the round of `plan`, whose partners are not set yet. Returns true if the
  // graph has set them.
  bool Publish(RoundPlan* plan);
  // The replica has mixed `round`. `is_near`: all its sources were finite, and mix.distance is
  // small enough.
  void Mixed(Round round, const MixSummary& mix, bool is_near);
  // Looks at the time, and at what the others have said.
  void Decide();

  // Whether the trainer must wait for the others (steps 1 and 4), and until when at most.
  bool waits() const { return deadline_ != absl::InfiniteFuture(); }
  absl::Time next_deadline() const { return deadline_; }
  // The proposed round, in steps 1 to 3; otherwise kNoRound. The replica must not skip a round
  // then.
  Round first_round() const {
    return phase_ == Phase::kProposed || phase_ == Phase::kAveraging ? first_ : kNoRound;
  }
  // Where all stop, once that is known.
  std::optional<Agreement::End> end() const;

 private:
  enum class Phase : uint8_t { kNone, kProposed, kAveraging, kChecked, kAgreed };
  enum class Vote : uint8_t { kNo, kUnknown, kYes };  // all together vote the lowest

  Member& own() const { return *run_->Find(replica_); }
  Vote CountVotes() const;
  Vote VoteOf(const Member& member) const;
  void SetPartners(RoundPlan* plan) const;
  void Enter(Phase phase);
  void Withdraw();
  absl::Duration SyncTimeMax() const;

  const ReplicaId replica_;
  Run* const run_;
  StepContext* const context_;
  absl::Duration lag_max_;
  Phase phase_ = Phase::kNone;
  absl::Time deadline_ = absl::InfiniteFuture();

  // Of the newest proposal.
  std::shared_ptr<const RoundView> view_;
  Round first_{};
  Round check_{};       // the round of step 3
  Round next_whole_{};  // all pulls of the rounds before this one have landed
  bool others_have_begun_ = false;
  double distance_ = 0;
};

}  // namespace weightmesh
