// Attendance: what the other daemons must know about a replica to plan a consensus. A *consensus*
// is an exact average of the replicas' weights, as from an all-reduce, and no vote. Trainers ask
// for it one by one, so the daemons must work out who has called and who is worth waiting for.
//
// It travels in each *sync*, the status message that daemons send each other, and
// core/consensus/consensus_decision.h evaluates it. Plain data.
#pragma once

#include <cstdint>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"

namespace weightmesh {

// A trainer's newest call of weightmesh_consensus.
struct ConsensusCall {
  enum class State : uint8_t {
    kNone,    // the trainer has made no call, or one that needs all replicas
    kOpen,    // it waits for other replicas to call, or averages with all of them
    kClosed,  // it no longer waits for the replicas that have not called
    kOver,    // the call has ended
  };

  State state = State::kNone;
  // The training step at which it has called; 0 in a run that does not count steps.
  uint64_t step = 0;
  // In an average of this step or a later one, the caller's weights are too old to contribute.
  uint64_t outdated_at = 0;
  bool is_at_stop = false;  // the trainer's loop has ended at `step`
  bool is_repeat = false;   // its weights are still the result of its last call
  // The callers average along a reduction tree, and only if their attempts are equal. Each tree
  // that fails raises the number, and it never falls.
  uint64_t attempt = 0;
  uint64_t tree_key = 0;  // a hash of the tree's plan; 0: the caller has none yet

  bool is_running() const { return state == State::kOpen || state == State::kClosed; }
  friend bool operator==(const ConsensusCall&, const ConsensusCall&) = default;
};

struct Attendance {
  // The estimated time from the trainer's last published weights to the end of its training loop.
  // Infinite: unknown.
  absl::Duration time_to_stop = absl::InfiniteDuration();
  // The replica has joined a running run, and no older replica has trained beside it yet.
  bool is_new = false;
  // It has trained past the step at which the run waits, so the others do not read its weights
  // (core/consensus/head_start.h).
  bool is_ahead = false;
  // The last gossip round and the step of its newest consensus with at least half of the run.
  Round agreed_round{};
  uint64_t agreed_step = 0;
  ConsensusCall call = {};

  friend bool operator==(const Attendance&, const Attendance&) = default;
};

}  // namespace weightmesh
