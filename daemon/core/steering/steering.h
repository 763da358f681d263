// Steering: spreads what an operator asks of one daemon to all daemons, and carries out what
// concerns this one. Used only on the event loop's thread.
//
// - An *order* asks a run's trainers to checkpoint or stop, or a drained daemon to accept trainers
//   again (*undrain*).
// - An *eviction* bans a machine from the mesh, until it is admitted again.
//
// Both travel in the *syncs*, the regular status messages between daemons, and so need no call of
// their own. Each daemon also reports there how far it has obeyed. SteerCalls answers the operator
// from those reports.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/admission/draining.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/job/job.h"
#include "daemon/core/job/orders.h"
#include "daemon/core/steering/evictions.h"
#include "daemon/core/steering/steered_trainers.h"

namespace weightmesh {

// What a daemon has last said of itself.
struct NodeSteeringState {
  std::string host_name = {};
  MachineId machine = 0;  // equal for all daemons of one machine; 0: it has no launcher
  Readiness readiness = Readiness::kUnknown;  // whether it accepts trainers
  bool knows_eviction = false;                // it knows that it is evicted
};

class Steering {
 public:
  // All pointers must outlive this.
  Steering(std::string host_name, MachineId machine, NodeContext* context,
           const LocalReplicas* replicas, Draining* draining, Job* job);

  // --- operators of this daemon ---

  // Spreads a new order. Fills in its id and its origin, and returns the id.
  OrderId Give(Order order);
  // Spreads an eviction or an admission. Returns false if the table of evictions is full.
  bool Change(const Eviction& row);

  // --- other daemons, trainers and time ---

  // What this daemon sends in each sync, and what it does with another one's.
  SteeringRecord Record() const;
  void Merge(const SyncMessage& message);
  void Forget(NodeId node) { peer_reports_.erase(node); }
  void On(const TrainerReported& event);
  // To be called several times a second, and after a trainer has attached.
  void Tick();

  // --- what is known ---

  // Of any node, also this one.
  NodeSteeringState SteeringStateOf(NodeId node) const;
  bool IsEvicted(NodeId node) const;
  // The status of the member's trainer. None if that or its daemon has reported nothing.
  std::optional<TrainerRow> RowOf(const Member& member) const;
  const Evictions& evictions() const { return evictions_; }

 private:
  // Another daemon's last report.
  struct PeerReport {
    NodeSteeringState state;
    std::vector<TrainerRow> trainers;
    absl::Time reported_at;
  };

  // These two store and log what is new.
  void Take(const Order& order);
  bool Take(const Eviction& row);
  std::string Describe(NodeId node) const;
  // Whether a reachable trainer of the run is obeying a stop.
  bool IsStopping(const Run& run) const;
  void NoteFailedStops(const std::vector<TrainerRow>& rows);
  // The runs with a stop order that is not in failed_stops_.
  std::set<std::string> StoppedRuns() const;
  // Applies the orders and evictions to this daemon's trainers, its drain and its job.
  void Follow();
  // Drains this daemon when it is evicted, and ends that drain when it is admitted.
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
  std::map<NodeId, PeerReport> peer_reports_;  // at most one for each peer of the mesh
  std::set<OrderId> failed_stops_;  // of orders_: a replica could not save, and trains on
  uint64_t orders_given_ = 0;
  bool is_evicted_ = false;
  // The drain ends with the eviction, since nobody else asked for it.
  bool drains_for_eviction_ = false;
};

}  // namespace weightmesh
