// OperatorLink: reads an operator's requests from the control page, and keeps the daemon informed
// of the trainer's checkpoints and plan. Used by the handle's thread.
#pragma once

#include <cstdint>

#include "client/include/weightmesh/steering.h"
#include "client/src/entry/participation.h"
#include "proto/steering.h"

namespace weightmesh::client {

class OperatorLink {
 public:
  // Both must outlive this.
  OperatorLink(Participation* participation, Session* session)
      : participation_(*participation), session_(*session) {}

  // The functions of weightmesh/steering.h.
  Status Poll(weightmesh_requests* requests);
  Status ReportCheckpoint(uint64_t request, uint64_t step, const char* path, const char* error);
  // Whether an operator has stopped the run, which had further steps to go after `step`.
  bool CutsRunShort(uint64_t step) const;
  // The fields of steering::Report.
  void ReportPlan(uint64_t run_steps, uint64_t local_steps);

 private:
  // Whether the replica is attached to a daemon that takes reports.
  bool IsHeard() const;
  bool IsStopped(const steering::Request& request) const;
  // Sends the report if it has changed, or if the daemon of this attachment lacks it.
  void Send();

  Participation& participation_;
  Session& session_;
  steering::Report report_;
  Clock::time_point saved_at_;
  bool has_changed_ = false;
};

}  // namespace weightmesh::client
