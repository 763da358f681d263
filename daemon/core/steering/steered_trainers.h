// SteeredTrainers: passes operators' orders to checkpoint or stop to this daemon's trainers, and
// keeps their answers. Core thread.
//
// A trainer sees only its newest request, which has a ticket. Its answer to a ticket is also one
// to all earlier tickets. A stop holds until the trainer fails to save for it; it then trains on.
// A plain stop overrides one that waits for the next save, and keeps its ticket.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <vector>

#include "absl/functional/function_ref.h"
#include "absl/time/time.h"
#include "daemon/core/node/node_context.h"
#include "daemon/core/replica/local_replicas.h"
#include "daemon/core/steering/orders.h"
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
  void Take(AttachId attach, const steering::Report& report);

  std::vector<TrainerRow> Report() const;
  // None if no trainer here has had that replica.
  std::optional<TrainerRow> Find(ReplicaId replica) const;
  // Whether any trainer here follows a stop, or has done so.
  bool AnyStops() const;

 private:
  // It outlasts an attachment if the trainer returns with its weights.
  struct Trainer {
    AttachId attach{};
    absl::Time attached_at;
    steering::Request request = {};
    std::map<OrderId, uint64_t> tickets = {};
    uint64_t answered = 0;
    TrainerStatus status = {};  // without the stop and the age
    absl::Time saved_at = absl::InfinitePast();

    bool stops() const { return request.stops && status.is_steerable; }
  };

  Trainer& Adopt(const LocalReplica& replica);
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
