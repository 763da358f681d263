// HeadStart: handles a minority of replicas that trains on while the rest of the run waits in a
// *consensus*, an exact average of the replicas' weights. Normally the highest step wins: replicas
// that lag skip steps, or take the leader's weights. This minority's higher step must not have that
// effect. Each local replica has one HeadStart, which sets two flags in its Attendance for the
// other daemons to read. Used only on the event loop's thread.
//
// A replica that joins is *new* until an older replica has trained beside it. A replica is *ahead*
// if it has passed the step at which the run waits, or if it is new and has left the older replicas
// behind. The others neither read its weights nor follow its step. That ends in one of these ways:
//
// - It takes part in the consensus, and so takes the run's step.
// - The run reaches its step, or the others leave.
// - The run trains again while it trains, too. It must then *yield*: join the run anew.
// - The run has stood still for kHeadStartMax. From then on the most trained weights win again.
#pragma once

#include <cstdint>
#include <optional>

#include "absl/time/time.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/round_clock.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

// Long enough for the waiting replicas to save or evaluate. A run that stands still for longer
// probably hangs, and must not hold back those that train.
inline constexpr absl::Duration kHeadStartMax = absl::Minutes(10);

class HeadStart {
 public:
  // The pointers must outlive this. All methods require that `replica` is a member of the run.
  HeadStart(ReplicaId replica, Run* run, StepContext* context)
      : replica_(replica), run_(run), context_(context) {}

  // The replica joins, and takes the run's weights. `returns`: it has been in the run before.
  void Join(bool returns);
  // It has trained and published its new step. `stop`: the step at which its loop ends; 0: unknown.
  void Trained(uint64_t stop);
  // It averages with others, and the mean counts as `step`. If its loop has ended at a later step,
  // it keeps that step, and is ahead.
  void Averages(uint64_t step);
  // It leaves for good, to join the larger side of a partition, which is at `run_step`.
  void Yield(uint64_t run_step);
  // Updates the flags from the other replicas' reports. Call it when those have changed.
  void Update();

  bool is_ahead() const { return own().attendance.is_ahead; }
  // While it is ahead: the step at which the run has waited.
  uint64_t run_step() const { return run_step_; }
  // Whether it must join anew before it publishes more training.
  bool must_yield() const { return is_ahead() && has_run_gone_on_; }
  // When the replicas that were ahead stop training, this one should continue from their round
  // number, so that they need not wait for it. kNoRound if that has not happened.
  Round resumes_at() const { return resumes_at_; }

 private:
  ReplicaInfo& own() const { return run_->Find(replica_)->info; }
  // The step at which the run waits in a consensus, if it does.
  std::optional<uint64_t> FindWaitingRun() const;
  // Updates both flags of a replica that is new or ahead.
  void CompareWithRun();
  void FollowRoundsOfOthers();  // sets resumes_at_
  void SetAhead(bool is_ahead, uint64_t run_step);

  const ReplicaId replica_;
  Run* const run_;
  StepContext* const context_;
  bool returns_ = false;             // as given to Join
  uint64_t first_trained_step_ = 0;  // 0: none yet
  uint64_t run_step_ = 0;
  absl::Time run_waited_at_;      // when the run was last seen waiting
  bool has_run_gone_on_ = false;  // it has trained beyond run_step_
  bool has_yielded_ = false;
  bool others_train_ahead_ = false;
  Round resumes_at_{};
  RoundClock step_times_;  // the durations of this replica's steps, to predict its end
  absl::Time stepped_at_ = absl::InfinitePast();
};

}  // namespace weightmesh
