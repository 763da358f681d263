// SteeredTrainers: passes an operator's *orders* to checkpoint or stop a run to this daemon's
// trainers, and keeps their answers for the daemon that the operator has called. Used only on the
// event loop's thread.
//
// A trainer polls shared memory, where it sees only its newest *request*. Requests have rising
// numbers, called *tickets*. The rules are:
//
// - An answer to a ticket is also one to all earlier tickets.
// - A stop holds until the trainer fails to save for it. The trainer then trains on.
// - A plain stop overrides one that waits for the script's next checkpoint, and keeps its ticket.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <vector>

#include "absl/functional/function_ref.h"
#include "absl/time/time.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/job/orders.h"
#include "daemon/core/replica/local_replicas.h"
#include "proto/steering.h"

namespace weightmesh {

class SteeredTrainers {
 public:
  // All must outlive this.
  SteeredTrainers(NodeContext* context, const LocalReplicas* replicas, Orders* orders)
      : context_(context), replicas_(*replicas), orders_(*orders) {}

  // Gives each trainer the orders that concern it. A stop also concerns a trainer that came later,
  // if `is_stopping` holds for its run, because it would otherwise train on alone.
  void Follow(absl::FunctionRef<bool(const Run&)> is_stopping);
  // Takes in a trainer's report, with its last checkpoint and the ticket that it has answered.
  void Take(AttachId attach, const steering::Report& report);

  // The status of each local trainer, for the other daemons.
  std::vector<TrainerRow> Report() const;
  // None if no trainer here has had that replica.
  std::optional<TrainerRow> Find(ReplicaId replica) const;
  // Whether any trainer here is obeying a stop, or has done so.
  bool AnyStops() const;

 private:
  // It is kept if the same trainer reconnects with its weights, so that a stop still holds.
  struct Trainer {
    AttachId attach{};       // its present connection
    absl::Time attached_at;  // earlier orders do not concern it
    steering::Request request = {};
    std::map<OrderId, uint64_t> tickets = {};  // the ticket under which it was given each order
    uint64_t answered = 0;                     // the newest ticket that it has answered
    TrainerStatus status = {};  // as reported; RowOf adds the fields about stops and the age
    absl::Time saved_at = absl::InfinitePast();

    bool stops() const { return request.stops && status.is_steerable; }
  };

  // Finds or creates the record of the replica's trainer.
  Trainer& Adopt(const LocalReplica& replica);
  // Keeps a stop from expiring while the trainer waits for its script's next checkpoint.
  void ProlongWaitingStop(const Trainer& trainer);
  void NoteAnswer(uint64_t ticket, LocalReplica* replica, Trainer* trainer);
  TrainerRow RowOf(ReplicaId replica, const Trainer& trainer) const;

  NodeContext* const context_;
  const LocalReplicas& replicas_;
  Orders& orders_;
  std::map<ReplicaId, Trainer> trainers_;  // at most one for each of replicas_
  uint64_t last_ticket_ = 0;
};

}  // namespace weightmesh
