// Job: which daemons belong to the job of this one's launcher, whether that job has begun or is
// over, and which trainers may found its runs; core thread. Without a launcher it allows
// everything.
//
// A token admits a machine, but several jobs may use one token in turn. So the first machine draws
// an identity, and each sync carries a JobRecord. Two daemons with different identities are of one
// job, as after a restart, unless one's machine has *finished* the other's job, or the first
// machine of either has finished.
//
// An operator's stop is one of the whole job, unless a part of the job trains on. Each daemon knows
// the order, so trainers that were loading, joining or cut off meanwhile do not undo it.
//
// job.cc keeps the record, and job_founding.cc has the rules for runs.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/messages/job_record.h"
#include "daemon/core/node/node_context.h"
#include "daemon/core/run/run_table.h"

namespace weightmesh {

// What operators have asked of a job, as far as one daemon knows.
struct JobOrders {
  std::set<std::string> stopped_runs = {};  // without those of which a replica could not save
  bool trainer_stops = false;               // one of this daemon follows a stop
  bool is_evicted = false;                  // final for the launch
};

class Job {
 public:
  // `context` and `runs` must outlive this.
  Job(const Launch& launch, NodeContext* context, const RunTable* runs);

  // --- the launcher ---

  void LaunchChanged(Launch launch);
  // To be called several times a second. Emits NotifyLauncher after a change.
  void Tick();
  void Steer(JobOrders orders);
  // Whether an operator has asked the whole job to stop. That concerns later trainers, too.
  bool is_told_to_stop() const { return !orders_.stopped_runs.empty() && !outlasts_stop_; }
  // Whether a trainer of the job has finished.
  bool ends() const { return record_.ends_at != 0; }
  // Whether a daemon that has drained must stay, for others that do not know how its launch
  // ended.
  bool MustStay();

  // --- other daemons ---

  JobRecord Record() const;
  // Takes in the record of a sync. False: its sender is of another job, and must be ignored.
  bool Admit(const SyncMessage& message);
  // Whether another daemon at the address of `node` may be that machine, started again.
  bool Recalls(NodeId node) const;

  // --- runs (job_founding.cc) ---

  // Why no trainer may enter the run; empty: one may.
  std::string Refusal(const std::string& run_id, const RunConfig& config);
  // What the job waits for, before `waiting` may found `run`. For people; empty: nothing.
  std::string Obstacle(const Run& run, const std::vector<ReplicaId>& waiting) const;
  // How many founders `run` needs.
  size_t FoundersNeeded(const Run& run, const std::vector<ReplicaId>& waiting) const;
  // Whether the trainers of `node` decide the model and settings of the job. Those of the first
  // machine do so until the job has begun, so that another machine's mistake ends only that one.
  bool DecidesSettings(NodeId node) const;
  // Whether such a trainer waits for `run`.
  bool HasSettings(const Run& run) const;
  // Whether such a trainer may still come from another machine.
  bool MayGetSettings() const { return !launch_.opens && has_open_settings(); }

 private:
  // The launch of another daemon, as of its last sync.
  struct Other {
    MachineId machine = 0;  // 0: that daemon has no launcher
    bool opens = false;
    uint32_t trainers = 0;
    bool has_trained = false;
    bool has_finished = false;
    bool knows_all = false;  // it has received how this launch ended
  };

  bool is_launched() const { return launch_.machine != 0; }
  bool has_begun() const { return !record_.runs.empty(); }
  bool has_open_settings() const { return is_launched() && !launch_.is_fixed && !has_begun(); }
  // The launches whose daemons answer. Null: its record has not come yet.
  std::map<NodeId, const Other*> Present() const;

  // job.cc
  void MergeIdentity(const JobRecord& theirs);
  void MergeEnd(const JobRecord& theirs);
  void MergeFailure(const JobRecord& theirs, absl::Duration uptime);
  void MarkEnd(uint64_t ends_at);
  void ForgetFailure();
  void NoteRuns();
  void ReopenIfTrainingGoesOn();
  void NotifyLauncherOfChange();
  void NoteTrainingBeyondStop();
  bool Trains(const Run& run) const;
  bool Trains() const;
  bool HasStopped() const;
  bool AwaitsLostMachine() const;

  // job_founding.cc
  bool Resumes(const Run& run, const std::vector<ReplicaId>& waiting) const;
  size_t TrainersPresent() const;
  std::string DescribeLoss() const;
  std::string WhyHopeless() const;
  void WarnOfOtherRuns();

  NodeContext* const context_;
  const RunTable& runs_;
  const absl::Time started_at_;
  Launch launch_;
  JobRecord record_;  // without failure_age
  JobState state_;
  JobState sent_state_;
  std::map<NodeId, Other> others_;
  // Of record_.ends_at: when this daemon received it, and how far the others came soon afterwards.
  absl::Time end_received_at_;
  uint64_t reached_ = 0;
  uint64_t outdated_end_ = 0;  // the others have trained on beyond this one
  absl::Time failed_at_;       // of record_.failure
  absl::Time forgotten_failure_at_ = absl::InfinitePast();
  absl::Time changed_at_ = absl::InfinitePast();     // of the launcher's last message
  absl::Time waits_since_ = absl::InfiniteFuture();  // since when a replica here waits for a start
  std::set<RunKey> warned_;
  JobOrders orders_;
  absl::Time stop_received_at_;
  bool outlasts_stop_ = false;  // another run has trained on after the stopped ones
};

}  // namespace weightmesh
