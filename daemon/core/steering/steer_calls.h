// SteerCalls: serves an operator's gRPC calls to checkpoint or stop a run, to evict a machine from
// the mesh or admit it again, and to let a drained daemon accept trainers again (*undrain*). It
// validates the call, and hands the action to Steering, which spreads it to all daemons. It keeps
// the call open until those have confirmed the action, or the caller's time is over. Used only on
// the event loop's thread.
//
// An action that some daemon or trainer could not carry out is refused as a whole, except for a
// checkpoint, which is useful even if only one trainer writes it.
//
// steer_calls.cc has the actions on runs, and steer_calls_machines.cc those on machines.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include "absl/status/status.h"
#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/run/run_table.h"
#include "daemon/core/steering/machine_names.h"
#include "daemon/core/steering/steering.h"

namespace weightmesh {

class SteerCalls {
 public:
  // All must outlive this.
  SteerCalls(NodeContext* context, const RunTable* runs, Steering* steering)
      : context_(context), runs_(*runs), steering_(steering) {}

  // Begins a call. The action AnswerSteer is emitted for it exactly once, now or later.
  void On(const SteerRequested& event);
  // Answers the calls that are complete or out of time. Call it after each status message of
  // another daemon, after each report of a trainer, and several times a second.
  void AnswerFinished();
  // Whether an operator still waits for the result of a stop.
  bool AwaitsStop() const;

 private:
  struct Call {
    SteerAction action = SteerAction::kCheckpoint;
    absl::Time deadline;
    bool at_next_save = false;
    OrderId order = 0;                     // by which the trainers' answers name this action
    SteerResult result = {};               // filled in as the confirmations arrive
    std::vector<absl::Time> seen_at = {};  // of result.replicas: when each was last reachable
  };

  // Checkpoints and stops, in steer_calls.cc. The two Update methods refresh the call's result, and
  // return whether it has nothing left to wait for.
  absl::Status BeginSave(const std::string& name, Call* call);
  // Resolves the operator's name for a run. An empty name means the only one.
  absl::StatusOr<std::string> FindRun(const std::string& name) const;
  bool Trains(const Member& member) const;
  bool HasStopped(const Member& member) const;
  // Why the member's trainer cannot obey, for the operator; empty if it can.
  std::string WhyUnable(const Member& member) const;
  bool UpdateSaves(Call* call) const;

  // Actions on machines, in steer_calls_machines.cc.
  absl::Status BeginOnMachine(const std::string& name, Call* call);
  std::vector<NamedNode> AllNodes() const;
  absl::Status Evict(const NamedNode& node);
  void Admit(const NamedNode& node);
  absl::Status Undrain(const NamedNode& node);
  bool Answers(NodeId node) const;  // it is this daemon, or a peer that is not silent
  // Whether `action` has taken effect on `node`. A daemon that is gone confirms an eviction or an
  // admission, but no undrain.
  bool IsConfirmed(SteerAction action, NodeId node) const;
  bool UpdateNodes(Call* call) const;

  NodeContext* const context_;
  const RunTable& runs_;
  Steering* const steering_;
  std::map<uint64_t, Call> calls_;  // at most kSteerCallsMax
};

}  // namespace weightmesh
