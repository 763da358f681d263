// Overrun: notices a training loop that goes on after the rest of its run has finished, so that its
// weights do not replace the final model. Core thread.
//
// A loop that names no stop may still count steps which its replica has skipped, by a join or in a
// consensus. It then has turns left when the others end. The replica *overruns* its run while all
// of this holds:
//
// - At least half of the run has not trained since a consensus, and this replica has.
// - It has missed that consensus, has trained past one, or has come to one at another step.
// - The skipped steps explain how far it has trained since.
// - No other founder trains on, and no replica that names its stop.
#pragma once

#include <cstdint>

#include "daemon/core/run/run.h"

namespace weightmesh {

class Overrun {
 public:
  // `run` must outlive this. All methods require that `replica` is a member of it.
  Overrun(ReplicaId replica, const Run* run) : replica_(replica), run_(run) {}

  // The replica takes the run's weights.
  void Join() { is_joining_ = true; }
  // It has published its record after training. `stop`: where its loop ends; 0: unknown.
  void Trained(uint64_t stop);
  // Its call has ended in round `last`, with the weights of `step`.
  void Agreed(Round last, uint64_t step);
  // Looks at the others.
  void Update() { Judge(Round{UINT64_MAX}); }

  bool overruns() const { return overruns_; }

 private:
  // A consensus, and its members that have not trained since.
  struct End {
    Round round{};
    uint64_t step = 0;
    uint32_t members = 0;
    bool have_left = true;
  };

  const ReplicaInfo& own() const { return run_->members().at(replica_).info; }
  // These two ignore consensuses from round `before` on.
  void Judge(Round before);
  End FindEnd(Round before) const;
  bool GoesOnAfter(const End& end) const;
  bool KeepsRunWaiting() const;

  const ReplicaId replica_;
  const Run* const run_;
  bool is_joining_ = false;
  bool counts_itself_ = false;  // it has trained without a stop since its last consensus
  bool was_off_step_ = false;
  bool overruns_ = false;
  uint64_t skipped_steps_ = 0;
  uint64_t end_step_min_ = 0;  // the run is known to have gone on from earlier steps
  Round agreed_round_{};       // of its last consensus with the run
  End left_;                   // kept here, because the run forgets members that have left
};

}  // namespace weightmesh
