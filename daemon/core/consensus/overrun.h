// Overrun: notices a training loop that goes on after the rest of its run has finished, so that its
// weights do not replace the final model. Each local replica has one. Used only on the event loop's
// thread.
//
// A run ends with a *consensus*, an exact average of the replicas' weights. A replica skips steps
// when it joins late, or when a consensus moves it to the run's step. If its script counts steps by
// itself, and has not told the library its last step (its *stop*), it does not notice that. It then
// still has iterations left when the others end. The replica *overruns* its run while all of this
// holds:
//
// - At least half of the run has not trained since a consensus, and this replica has.
// - It has missed that consensus, has trained past one, or has come to one at another step.
// - The skipped steps explain how far it has trained since.
// - No replica that started the run trains on, and none that has named its stop.
#pragma once

#include <cstdint>

#include "daemon/core/run/run.h"

namespace weightmesh {

class Overrun {
 public:
  // `run` must outlive this. All methods require that `replica` is a member of it.
  Overrun(ReplicaId replica, const Run* run) : replica_(replica), run_(run) {}

  // The replica joins, and takes the run's weights and step.
  void Join() { is_joining_ = true; }
  // It has trained and published its new step. `stop`: the step at which its loop ends; 0: unknown.
  void Trained(uint64_t stop);
  // Its consensus has ended in round `last`, with a mean that counts as `step`.
  void Agreed(Round last, uint64_t step);
  // Updates overruns() from the other replicas' reports.
  void Update() { UpdateBefore(Round{UINT64_MAX}); }

  bool overruns() const { return overruns_; }

 private:
  // A consensus that may have been the run's end, and its members that have not trained since.
  struct End {
    Round round{};
    uint64_t step = 0;
    uint32_t members = 0;
    bool have_left = true;  // all of them
  };

  const ReplicaInfo& own() const { return run_->members().at(replica_).info; }
  // Sets overruns_. This and FindEnd ignore consensuses from round `before` on.
  void UpdateBefore(Round before);
  // The consensus after which the most other replicas have stopped; 0 members if there is none.
  End FindEnd(Round before) const;
  // Whether the run still trains, so that `end` was not its end.
  bool GoesOnAfter(const End& end) const;
  // Whether at least half of the run waits in a consensus at a step that this replica has passed.
  bool KeepsRunWaiting() const;

  const ReplicaId replica_;
  const Run* const run_;
  bool is_joining_ = false;
  bool counts_own_steps_ = false;  // it has trained without a stop since its last consensus
  bool was_off_step_ = false;  // it has trained past a consensus, or come to one at another step
  bool overruns_ = false;
  uint64_t skipped_steps_ = 0;  // that its script's own counter has missed
  uint64_t end_step_min_ = 0;   // a consensus at an earlier step was not the run's end
  Round agreed_round_{};        // of its last consensus with the run
  End departed_end_;  // an end whose members have all left, and which the run soon forgets
};

}  // namespace weightmesh
