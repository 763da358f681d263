// Context: what the parts of the Protocol share. Pure. Times are in seconds.
#pragma once

#include <algorithm>
#include <cstdint>

#include "client/src/global/global_model.h"
#include "client/src/global/membership.h"
#include "client/src/global/outbox.h"
#include "client/src/global/outer_step.h"

namespace weightmesh::client::global {

// Where the trainer is, and how fast.
struct TrainerState {
  uint64_t step = 0;
  double step_seconds = 0;
  double local_steps = 2;
  double momentum_steps = 60;
  std::optional<GivenStep> given = {};
  bool is_from_scratch = false;  // as its checkpoint says
};

struct Counters {
  uint64_t settled_updates = 0;   // of this replica, that have had their step
  uint64_t updates = 0;           // of these: they have entered the model
  uint64_t late_updates = 0;      // of these: they have missed an exchange
  uint64_t dropped_updates = 0;   // the model is without them, also if their branch has lost
  uint64_t repairs = 0;           // segments that it has copied, other than to join
  uint64_t adoptions = 0;         // quantized segments whose exact values are lost
  double adopted_at = 0;          // the time of the last of those
  uint64_t awaited_messages = 0;  // those that show the progress of a consensus, and all copies
};

struct Context {
  Context(GlobalModel* global, PeerId self) : model(*global), membership(&model.layout(), self) {}

  // How much longer everything may take, because the daemon finds its machine or link overloaded.
  // A hasty verdict would move segments, and so add to the load. Every pair repeats its requests,
  // so the time grows with the run.
  double OverloadAllowance() const {
    return 2.5 * Backlog() *
           static_cast<double>(std::clamp<size_t>(membership.peers().size(), 16, 64));
  }
  // By this factor the threads look at their timers less often.
  double TimerSlowdown() const { return 1 + 5 * Backlog(); }
  double Backlog() const {
    return membership.own() != nullptr
               ? std::min(1e-3 * membership.own()->member.round_trip_ms, 1.0)
               : 0;
  }
  // After this time an answer is overdue. Over a slow link it may wait behind a copy of a segment.
  double ReplyTimeout(bool is_slow = false) const {
    return (is_slow || is_left_out() ? 60 : 2) + 4 * latency + OverloadAllowance();
  }
  // The latency is that of small messages. While large ones come, an answer may wait behind them.
  bool IsOverdue(double requested_at, double timeout) const {
    return now > std::clamp(bulk_received_at, requested_at, requested_at + 2 * timeout) + timeout;
  }
  // A message that takes longer shows a full link here, and not the queue of its other end.
  double FastReplySeconds() const { return 0.5 + std::min(others_latency, 2.0); }
  // A replica whose last exchange is more steps ago does not train.
  uint64_t IdleStepsMax() const { return 8 + static_cast<uint64_t>(4 * trainer.local_steps); }
  bool is_left_out() const {
    return membership.own() != nullptr && membership.IsLeftOut(*membership.own());
  }
  // Whether another replica has called a consensus, which waits only so long for this one.
  bool is_awaited() const { return trainer.step <= consensus_step; }
  // A replica that is ahead of a run that waits must not move its model.
  bool may_update() const { return membership.own() != nullptr && membership.own()->trains(); }

  GlobalModel& model;
  uint64_t consensus_step = 0;  // at which another replica has last called one
  Membership membership;
  Outbox outbox{64 + size_t{32} * model.layout().count()};
  double now = 0;
  double latency = 1;           // from an update to its step, in the mean
  double others_latency = 0;    // as the last answer has told
  double bulk_received_at = 0;  // the last copy, or values of a consensus
  TrainerState trainer;
  Counters counts;
};

}  // namespace weightmesh::client::global
