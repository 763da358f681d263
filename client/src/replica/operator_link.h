// OperatorLink: the trainer's side of `weightmesh stop`, `checkpoint` and `status`. It reads
// operators' requests from the control page, and reports the trainer's checkpoints, progress and
// timings to the daemon. It runs on the trainer's thread.
#pragma once

#include <cstdint>
#include <optional>

#include "client/include/weightmesh/steering.h"
#include "client/src/entry/participation.h"
#include "client/src/replica/effort_meter.h"
#include "proto/steering.h"

namespace weightmesh::client {

class OperatorLink {
 public:
  // All must outlive this.
  OperatorLink(Participation* participation, Session* session, const LocalModel* model)
      : participation_(*participation), session_(*session), model_(*model) {}

  // The functions of weightmesh/steering.h.
  Status Poll(weightmesh_requests* requests);
  Status ReportCheckpoint(uint64_t request, uint64_t step, const char* path, const char* error);
  Status ReportResumeStep(uint64_t step);
  Status Tell(uint32_t fact, double value);
  // Whether an operator has stopped the run, which had further steps to go after `step`.
  bool CutsRunShort(uint64_t step) const;
  // A trainer on a course has taken a step. The fields are those of steering::Report.
  void ReportStep(uint64_t run_step, uint64_t run_steps, uint64_t local_steps);
  // A trainer has begun a round. Without a course, that is its step.
  void ReportRound(uint64_t run_step);
  // Steps do this about once a second. Call it before the replica leaves.
  void ReportEffort();
  EffortMeter& meter() { return meter_; }

 private:
  // Whether the replica is attached to a daemon that takes reports.
  bool IsHeard() const;
  bool IsStopped(const steering::Request& request) const;
  // Sends the report if it has changed, or if the daemon of this attachment lacks it.
  void Send();
  void CountStep(uint64_t run_step);

  Participation& participation_;
  Session& session_;
  const LocalModel& model_;
  steering::Report report_;
  std::optional<uint64_t> next_resume_step_;  // for the next ReportCheckpoint
  EffortMeter meter_;
  Clock::time_point effort_due_;
  bool follows_course_ = false;
  Clock::time_point saved_at_;
  bool has_changed_ = false;
};

}  // namespace weightmesh::client
