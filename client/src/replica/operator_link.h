// OperatorLink: the trainer's side of the commands `weightmesh stop`, `checkpoint` and `status`. It
// runs on the trainer's thread.
//
// The daemon writes an operator's request into shared memory, with a rising number, its *ticket*.
// The trainer polls for it, saves, and answers with that ticket. In the other direction, this class
// sends the daemon a *report* with the last checkpoint, the progress, and the timings (the
// *effort*).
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

  // The functions of weightmesh/steering.h. Poll returns the pending requests. ReportCheckpoint
  // says that a checkpoint was written or has failed, and answers the ticket `request`.
  // ReportResumeStep says that a restart would go on from another step than the next reported
  // file's. Tell passes on a loss, the time of a collective, or a failure.
  Status Poll(weightmesh_requests* requests);
  Status ReportCheckpoint(uint64_t request, uint64_t step, const char* path, const char* error);
  Status ReportResumeStep(uint64_t step);
  Status Tell(uint32_t fact, double value);
  // Whether an operator has stopped the run although it had further steps to go after `step`.
  bool CutsRunShort(uint64_t step) const;
  // Call it after each step of a trainer that lets the library schedule its syncs. `run_steps` is
  // the run's length, or 0, and `local_steps` is the present interval between syncs.
  void ReportStep(uint64_t run_step, uint64_t run_steps, uint64_t local_steps);
  // Call it at each sync round. For a trainer that schedules its own syncs, that counts as a step.
  void ReportRound(uint64_t run_step);
  // Sends the timings now. Steps do this about once a second. Call it before the replica leaves.
  void ReportEffort();
  EffortMeter& meter() { return meter_; }

 private:
  // Whether the replica is attached to a daemon that takes reports.
  bool CanReport() const;
  // Whether a stop is in force. One that was answered with a failed write is void.
  bool IsStopped(const steering::Request& request) const;
  // Sends the report if it has changed, or if the present daemon has not had one yet.
  void Send();
  void CountStep(uint64_t run_step);

  Participation& participation_;
  Session& session_;
  const LocalModel& model_;
  steering::Report report_;
  std::optional<uint64_t> next_resume_step_;  // for the next ReportCheckpoint
  EffortMeter meter_;
  Clock::time_point effort_due_;
  bool follows_course_ = false;  // ReportStep has been called
  Clock::time_point saved_at_;
  bool has_changed_ = false;  // the report must be sent again
};

}  // namespace weightmesh::client
