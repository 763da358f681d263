// Steering: spreads what operators ask for (checkpoint, stop, evict, undrain) to all daemons, and
// carries out what concerns this one. Core thread.
//
// Everything travels in syncs, so it takes the same routes as they do, and needs no call of its
// own. Each daemon also tells how far it has come. SteerCalls answers the operator from that.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/admission/draining.h"
#include "daemon/core/job/job.h"
#include "daemon/core/node/node_context.h"
#include "daemon/core/steering/evictions.h"
#include "daemon/core/steering/orders.h"
#include "daemon/core/steering/steered_trainers.h"

namespace weightmesh {

// What a daemon has last said of itself.
struct NodeSteeringState {
  std::string host_name = {};
  MachineId machine = 0;
  Readiness readiness = Readiness::kUnknown;
  bool knows_eviction = false;
};

class Steering {
 public:
  // All pointers must outlive this.
  Steering(std::string host_name, MachineId machine, NodeContext* context,
           const LocalReplicas* replicas, Draining* draining, Job* job);

  // --- operators of this daemon ---

  // Fills in the id and the origin, and returns the id.
  OrderId Give(Order order);
  // Returns false if the table of evictions is full.
  bool Change(const Eviction& row);

  // --- other daemons, trainers and time ---

  SteeringRecord Record() const;
  void Merge(const SyncMessage& message);
  void Forget(NodeId node) { others_.erase(node); }
  void On(const TrainerReported& event);
  // To be called several times a second, and after a trainer has attached.
  void Tick();

  // --- what is known ---

  // Of any node, also this one.
  NodeSteeringState SteeringStateOf(NodeId node) const;
  bool IsEvicted(NodeId node) const;
  // None if its trainer or its daemon has told nothing.
  std::optional<TrainerRow> RowOf(const Member& member) const;
  const Evictions& evictions() const { return evictions_; }

 private:
  struct Other {
    NodeSteeringState standing;
    std::vector<TrainerRow> trainers;
    absl::Time told_at;
  };

  void Take(const Order& order);
  bool Take(const Eviction& row);
  std::string Describe(NodeId node) const;
  bool IsStopping(const Run& run) const;
  void NoteFailedStops(const std::vector<TrainerRow>& rows);
  std::set<std::string> StoppedRuns() const;
  void Follow();
  void FollowEviction();
  void SpreadToAll();

  const std::string host_name_;
  const MachineId machine_;
  NodeContext* const context_;
  Draining* const draining_;
  Job* const job_;
  Orders orders_;
  Evictions evictions_;
  SteeredTrainers trainers_;
  std::map<NodeId, Other> others_;  // at most one for each peer of the mesh
  std::set<OrderId> failed_stops_;  // of orders_: a replica could not save, and trains on
  uint64_t orders_given_ = 0;
  bool is_evicted_ = false;
  bool drains_for_eviction_ = false;  // no operator has asked for the drain itself
};

}  // namespace weightmesh
