// IntervalChoice: the sync interval of a run with fragments, chosen by all replicas together. Pure.
//
// The choice travels in one max-register: the step of the next choice, the interval that holds
// until then, and the largest need that a replica has measured. Replicas report their needs some
// rounds before that step. By then all have received the same, so all choose alike.
#pragma once

#include <cstdint>

#include "proto/arena_layout.h"

namespace weightmesh::client {

struct SyncInterval {
  // A multiple of the fragments; or at most half of them, and then a step has several rounds.
  uint64_t local_steps = 0;
  bool has_one_peer = false;  // false: as many as the run has

  friend bool operator==(const SyncInterval&, const SyncInterval&) = default;
};

struct IntervalLimits {
  uint64_t local_steps_min = 0;
  uint64_t local_steps_max = 0;
  uint64_t peers_min = 1;
  uint64_t peers_max = 1;
};

class IntervalChoice {
 public:
  // The most steps from one round to the next.
  static constexpr uint64_t kStrideMax = 100;

  // REQUIRES: `word` is not 0.
  IntervalChoice(uint64_t word, uint64_t fragments);
  // The choice of a run that begins at `step`. Early steps gain most from many rounds, so one that
  // may choose freely begins with a round in every step, and chooses soon.
  static IntervalChoice First(uint64_t step, uint64_t fragments, bool is_free, uint64_t replicas);

  uint64_t word() const;
  // The step of the next choice.
  uint64_t until() const { return until_; }
  SyncInterval interval() const { return interval_; }
  // How many steps a round needs for each peer; 0: no replica has reported that.
  double need() const;

  // Adds one replica's need, if `step` is the time for that. `peers_max` travels with it, and
  // limits the next choice even if replicas come or go before that.
  void ReportNeed(double need, uint64_t step, uint64_t replicas, uint64_t peers_max = kPeersMax);
  // Makes the choices that are due up to `step`. The result does not depend on when a replica does
  // that.
  void Advance(uint64_t step, const IntervalLimits& limits);

 private:
  uint64_t Stride() const;
  uint64_t LocalStepsFor(double stride, const IntervalLimits& limits) const;

  uint64_t fragments_;
  uint64_t until_ = 0;
  SyncInterval interval_;
  // The high bits hold kPeersMax - peers_max, and the low bits the level of the need. 0: no report.
  uint64_t report_ = 0;
};

// The share of its time that a trainer may spend on several rounds in a step.
double CostAllowed(uint64_t replicas);

// The largest stride that gives each weight enough exchanges in a run of `run_steps` steps, and
// that Advance does not round up. `transfer` is as below.
double StrideAllowed(double transfer, uint64_t fragments, uint64_t run_steps);

// How many steps there must be from one round to the next, so that the link is hidden and the
// trainer loses little time. Less than 1: a step has time for several rounds. `transfer` and
// `passes` are the times of one round, in steps: on the link, and in the trainer's own thread.
double StrideNeeded(double transfer, double passes, uint64_t fragments, uint64_t replicas);

}  // namespace weightmesh::client
