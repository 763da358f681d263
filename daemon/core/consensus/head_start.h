// HeadStart: handles a minority of replicas that trains on while the rest of the run waits in a
// consensus. Their higher step must not make the others skip steps or take their weights. Core
// thread.
//
// A joiner is *new* until an older replica has trained beside it. A replica is *ahead* if it has
// passed the step at which the run waits in a consensus, or if it is new and has left the older
// replicas behind. The others do not read a replica that is ahead, and it leads nobody. That ends
// in one of these ways:
//
// - It takes part in the consensus, and so takes the run's step.
// - The run reaches its step, or the others leave.
// - The run trains again while it trains, too. It then joins the run anew.
// - The run has stood still for kHeadStartMax. From then on the most trained weights win, as
// always.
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

  // The replica takes the run's weights. `returns`: it has been in the run before.
  void Join(bool returns);
  // It has published its record after training. `stop`: where its loop ends; 0: unknown.
  void Trained(uint64_t stop);
  // It averages with others at `step`. A trainer at a later stop keeps its own step.
  void Averages(uint64_t step);
  // Looks at the others.
  void Update();

  bool is_ahead() const { return own().attendance.is_ahead; }
  // While it is ahead: the step at which the run has waited.
  uint64_t run_step() const { return run_step_; }
  // Whether it must join anew before it publishes more training.
  bool must_yield() const { return is_ahead() && has_run_gone_on_; }
  // The run goes on from the round at which those ahead of it have stopped, so that they need not
  // wait for it. kNoRound if there is none.
  Round resumes_at() const { return resumes_at_; }

 private:
  ReplicaInfo& own() const { return run_->Find(replica_)->info; }
  std::optional<uint64_t> FindWaitingRun() const;
  void CompareWithRun();
  void FollowRoundsOfOthers();
  void SetAhead(bool is_ahead, uint64_t run_step);

  const ReplicaId replica_;
  Run* const run_;
  StepContext* const context_;
  bool returns_ = false;
  uint64_t first_step_ = 0;  // that a new replica has trained; 0: none yet
  uint64_t run_step_ = 0;
  absl::Time run_waited_at_;
  bool has_run_gone_on_ = false;
  bool others_train_ahead_ = false;
  Round resumes_at_{};
  RoundClock step_times_;
  absl::Time stepped_at_ = absl::InfinitePast();
};

}  // namespace weightmesh
