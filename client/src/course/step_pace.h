// StepPace: lets a slow replica skip steps of the run under local_steps="auto", so that faster ones
// need not wait. If it is twice as slow, each of its steps counts as two. It has no clock or I/O.
//
// Replicas share the speed of the fastest one through a max-register (max_registers.h). The word
// holds the first step of the current *search* for the fastest replica, and the best speed in it. A
// search lasts only as many rounds as a word needs to spread. So replicas that all slow down
// together learn of that before any of them skips.
#pragma once

#include <cmath>
#include <cstdint>

#include "client/src/course/step_times.h"

namespace weightmesh::client {

class StepPace {
 public:
  struct Round {
    uint64_t step = 0;
    uint64_t stride = 1;  // the steps since the round before
    uint64_t replicas = 0;
  };

  void AddStep(double seconds);
  // The register's word for `round`; 0 while the speed is unknown.
  uint64_t Offer(const Round& round) const;
  // `word`: the register after `round`. `has_arrived`: that round has brought another replica's.
  void EndRound(const Round& round, uint64_t word, bool has_arrived);

  // How many times as long as the fastest replica this one needs; 1 if the difference is noise.
  double slowness() const { return slowness_; }
  // The stride that one step of this replica needs; 0: it asks for none.
  double NeededStride() const;
  // Counts a step of the trainer. Returns for how many steps of the run it stands, 1 to `room`.
  uint64_t CountStep(uint64_t room);
  // Whether the replica skips the whole next stride, because it has no time for a step in it.
  bool SitsOut(uint64_t stride);

 private:
  void Judge();

  StepTimes times_;
  double offered_seconds_ = 0;  // before the last step
  uint64_t search_ = 0;
  uint64_t search_rounds_ = 0;
  double own_best_seconds_ = INFINITY;  // that this replica has offered in that search
  uint64_t silent_rounds_ = 0;          // in a row
  // Of the fastest replica, and of this one at the same time.
  double fastest_seconds_ = INFINITY;
  double compared_seconds_ = INFINITY;
  double slowness_ = 1;
  double owed_steps_ = 0;        // of the run: they have passed, and are not counted yet
  uint64_t rounds_sat_out_ = 0;  // in a row
};

}  // namespace weightmesh::client
