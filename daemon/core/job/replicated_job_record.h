// ReplicatedJobRecord: one daemon's copy of what all daemons of a `weightmesh run` job must agree
// on: its id, its runs, its end, and a failure. Nobody coordinates. Each daemon enters what happens
// on its machine, and merges the copies that the others send it. It has no clock or I/O.
#pragma once

#include <cstdint>

#include "absl/time/time.h"
#include "daemon/core/messages/job_record.h"

namespace weightmesh {

// Whether the sender of `next` belongs to a later job than `job`, which has finished. REQUIRES:
// their ids differ.
bool IsOfLaterJob(const JobRecord& next, const JobRecord& job);

class ReplicatedJobRecord {
 public:
  // `new_id` becomes the job's id if this launch begins a job.
  ReplicatedJobRecord(const Launch& launch, uint64_t new_id, absl::Time now);

  // The reference stays valid and current. Its failure_age is 0.
  const JobRecord& get() const { return record_; }
  JobRecord ToSend(absl::Time now) const;
  // `uptime` is that of the sender. REQUIRES: neither record is of a later job than the other.
  void Merge(const JobRecord& theirs, absl::Duration uptime, absl::Time now);

  // Enters the change between two reports of this machine's launcher.
  void LaunchChanged(const Launch& before, const Launch& launch, absl::Time now);
  void AddStartedRun(RunKey run);
  // A replica of this machine has been in a started run.
  void MarkTrained() { record_.has_trained = true; }
  // `ends_at` is one more than the step at which a trainer has finished. The highest one counts.
  void MarkEnd(uint64_t ends_at, absl::Time now);
  absl::Time end_received_at() const { return end_received_at_; }

  // Merge does not bring back what these have removed.
  void ForgetEnd();
  void ForgetFailure();

 private:
  void MergeIdentity(const JobRecord& theirs);
  void MergeEnd(const JobRecord& theirs, absl::Time now);
  void MergeFailure(const JobRecord& theirs, absl::Duration uptime, absl::Time now);

  const absl::Time started_at_;
  JobRecord record_;
  absl::Time end_received_at_;  // when this daemon learnt of record_.ends_at
  uint64_t outdated_end_ = 0;   // an earlier ends_at, beyond which the others have trained on
  absl::Time failed_at_;        // of record_.failure
  // When the last forgotten failure happened, so that others cannot bring it back.
  absl::Time forgotten_failure_at_ = absl::InfinitePast();
};

}  // namespace weightmesh
