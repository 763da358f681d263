// Context: the state that all components of the sync protocol (protocol.h) share, and the timeouts
// that derive from it. It has no clock or I/O. Times are in seconds.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// Terms:
// - An *exchange* is one cycle of a segment: the updates go in, and one outer step comes out.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
// - A *copy* is a message with all values of a segment, either exact or *quantized* to 8 bits.
// - After a network partition, a segment's history has two *branches*. A *merge* is an update that
//   adds the losing branch's training to the winning branch.
#pragma once

#include <algorithm>
#include <cstdint>

#include "client/src/sync/global/optimizer/outer_step.h"
#include "client/src/sync/global/state/global_model.h"
#include "client/src/sync/global/state/membership.h"
#include "client/src/sync/global/state/outbox.h"

namespace weightmesh::client::global {

// The trainer's progress and settings, which the Schedule renews after each step.
struct TrainerState {
  uint64_t step = 0;           // the step number that all replicas of the run share
  double step_seconds = 0;     // the duration of one such step
  double local_steps = 2;      // the measured number of steps between two updates of a segment
  double momentum_steps = 60;  // how many steps the outer momentum remembers
  // The user's outer optimizer, or none for the adaptive one. A joiner may own segments before it
  // knows which. It then takes the plain mean, because that overshoots neither.
  std::optional<FixedMomentum> fixed_momentum = FixedMomentum{};
  bool is_from_scratch = false;    // the checkpoint says that the run began with fresh weights
  bool needs_all_updates = false;  // outer steps wait rather than let an update become too stale
};

// Totals since the replica connected to its daemon. Invariant: late_updates <= updates <=
// settled_updates.
struct Counters {
  uint64_t settled_updates = 0;  // own updates that a step has included or dropped
  uint64_t updates = 0;          // those that a step has included
  uint64_t late_updates = 0;     // included ones that missed their first exchange
  uint64_t dropped_updates = 0;  // own updates that the model lacks; falls when a merge adds them
  uint64_t repairs = 0;          // segments that were fetched as a copy, other than for a join
  uint64_t adoptions = 0;  // segments whose 8-bit copy became final, as the exact one was lost
  double adopted_at = 0;   // the time of the last adoption
  // Counts copies, and the messages of a consensus. While it rises, a long wait is making progress.
  uint64_t awaited_messages = 0;
};

struct Context {
  Context(GlobalModel* global, PeerId self) : model(*global), membership(&model.layout(), self) {}

  // The time that is added to timeouts while the daemon reports overload. A false timeout would
  // give segments new owners, which adds to the load. Each replica may queue requests from all
  // others, so the allowance grows with their number, from 40 to 160 times Backlog(). The upper
  // limit ensures that a dead peer is still noticed.
  double OverloadAllowance() const {
    return 2.5 * Backlog() *
           static_cast<double>(std::clamp<size_t>(membership.peers().size(), 16, 64));
  }
  // Timers run this many times less often under overload, up to 6, to leave the processor to
  // others.
  double TimerSlowdown() const { return 1 + 5 * Backlog(); }
  // The delay that overload adds to each message, as the daemon measures it, up to 1 s.
  double Backlog() const {
    return membership.own() != nullptr
               ? std::min(1e-3 * membership.own()->member.round_trip_ms, 1.0)
               : 0;
  }
  // How long a reply may take. The base is 2 s, or 60 s if either end has a slow link, where the
  // reply may queue behind a whole segment. Four latencies cover the variation of a busy link.
  double ReplyTimeout(bool is_slow = false) const {
    return (is_slow || is_left_out() ? 60 : 2) + 4 * latency + OverloadAllowance();
  }
  // Whether a reply is overdue. It may queue behind large messages, so the timeout restarts while
  // those arrive, but at most twice.
  bool IsOverdue(double requested_at, double timeout) const {
    return now > std::clamp(bulk_received_at, requested_at, requested_at + 2 * timeout) + timeout;
  }
  // A reply that takes longer shows that this replica's link is full. Up to 2 s of the other end's
  // own queue are discounted.
  double FastReplySeconds() const { return 0.5 + std::min(others_latency, 2.0); }
  // A replica without an update for this many steps no longer counts in the mean. That is four sync
  // intervals, plus the 8 steps by which a fast trainer may lead.
  uint64_t IdleStepsMax() const { return 8 + static_cast<uint64_t>(4 * trainer.local_steps); }
  // Whether this replica is on a slow link, so that it owns nothing and nobody waits for it.
  bool is_left_out() const {
    return membership.own() != nullptr && membership.IsLeftOut(*membership.own());
  }
  // Whether another replica waits for this one in a consensus, which it has called at a step that
  // this one has not passed yet.
  bool is_awaited() const { return trainer.step <= consensus_step; }
  // Whether this replica may send updates. It may not while it joins, or while it has trained ahead
  // of the other replicas, which are waiting.
  bool may_update() const { return membership.own() != nullptr && membership.own()->trains(); }

  GlobalModel& model;
  uint64_t consensus_step = 0;  // the step at which another replica last called a consensus
  Membership membership;
  // The limit bounds the memory for a peer that reads nothing. It leaves ample room for the few
  // messages of each segment that are normally queued.
  Outbox outbox{64 + size_t{32} * model.layout().count()};
  double now = 0;
  double latency = 1;           // the mean time from sending an update to receiving its step
  double others_latency = 0;    // a peer's `latency`, from its last reply
  double bulk_received_at = 0;  // when the last copy or values of a consensus arrived
  TrainerState trainer;
  Counters counts;
};

}  // namespace weightmesh::client::global
