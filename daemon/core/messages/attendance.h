// Attendance: what the other daemons must know about a replica to plan a consensus, the call that
// gives all replicas one model. It travels in each sync, and core/run/consensus_decision.h
// evaluates it. Plain data.
#pragma once

#include <cstdint>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"

namespace weightmesh {

// A trainer's newest call of weightmesh_consensus.
struct ConsensusCall {
  enum class State : uint8_t {
    kNone,    // it has made none, or one that needs all replicas
    kOpen,    // it waits for others, or averages with all
    kClosed,  // it waits no longer for those that have not called
    kOver,
  };

  State state = State::kNone;
  uint64_t step = 0;         // 0 in a run that does not count steps
  uint64_t outdated_at = 0;  // its weights enter no mean of this step or a later one
  bool is_at_stop = false;   // the trainer's loop has ended at `step`
  bool is_repeat = false;    // its weights are still the result of its last call
  // Callers average only at equal attempts. A tree that fails raises the number, for good.
  uint64_t attempt = 0;
  uint64_t tree_key = 0;  // a hash of the plan that it follows; 0: it has none yet

  bool is_running() const { return state == State::kOpen || state == State::kClosed; }
  friend bool operator==(const ConsensusCall&, const ConsensusCall&) = default;
};

struct Attendance {
  // Until the trainer's loop ends, from its last publish on. Infinite: unknown.
  absl::Duration time_to_stop = absl::InfiniteDuration();
  bool is_new = false;  // these two as in core/consensus/head_start.h
  bool is_ahead = false;
  // The last round and the step of its newest consensus with at least half of the run.
  Round agreed_round{};
  uint64_t agreed_step = 0;
  ConsensusCall call = {};

  friend bool operator==(const Attendance&, const Attendance&) = default;
};

}  // namespace weightmesh
