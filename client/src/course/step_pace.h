// StepPace: lets a slow replica skip steps under local_steps="auto", so that faster ones need not
// wait. All replicas share one step number, the *run's step*. If a replica is twice as slow as the
// fastest, each of its own steps counts as two of the run. The class has no clock or I/O.
//
// Replicas meet in a *round* every few steps, and that number of steps is the *stride*. Each round
// carries one 64-bit *word* about speeds, of which every replica keeps the largest value
// (max_registers.h). The word holds the first step of the current *search* for the fastest replica,
// and the best speed found in it. A search lasts only as many rounds as a word needs to reach
// everyone. So replicas that all slow down together learn of that before any of them skips.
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

  // The trainer's last step has taken this long.
  void AddStep(double seconds);
  // The word that this replica sends with `round`, or 0 while its speed is unknown.
  uint64_t Offer(const Round& round) const;
  // `word` is the largest one after `round`. `has_arrived` says that the round has brought another
  // replica's word.
  void EndRound(const Round& round, uint64_t word, bool has_arrived);

  // How many times as long as the fastest replica this one needs; 1 if the difference is noise.
  double slowness() const { return slowness_; }
  // The least stride within which this replica can finish one step, or 0 if it needs no particular
  // one.
  double NeededStride() const;
  // Counts a step of the trainer. Returns for how many steps of the run it stands, 1 to `room`.
  uint64_t CountStep(uint64_t room);
  // Whether the replica skips the whole next stride, because it has no time for a step in it.
  bool SitsOut(uint64_t stride);

 private:
  void UpdateSlowness();

  StepTimes times_;
  double offered_seconds_ = 0;          // the step time in this replica's last word
  uint64_t search_ = 0;                 // the first step of the current search
  uint64_t search_rounds_ = 0;          // how many of its rounds have brought a word
  double own_best_seconds_ = INFINITY;  // the best time that this replica has sent in that search
  uint64_t silent_rounds_ = 0;          // rounds in a row that have brought no word
  // The step time of the fastest replica, and this replica's own from the same search.
  double fastest_seconds_ = INFINITY;
  double compared_seconds_ = INFINITY;
  double slowness_ = 1;
  double owed_steps_ = 0;        // steps of the run that have passed, but are not counted yet
  uint64_t rounds_sat_out_ = 0;  // strides in a row that it has skipped entirely
};

}  // namespace weightmesh::client
