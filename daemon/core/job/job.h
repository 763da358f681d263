// Job: what a daemon knows about the job of the launcher that started it, `weightmesh run`. A
// *launch* is one execution of that command on one machine, and a *job* is all launches that train
// together. The job's *first machine* starts it, and the others are told to join. Nobody
// coordinates, so each daemon works out which daemons belong to the job, whether it has begun or is
// over, and whether waiting trainers may start (*found*) a training run. Without a launcher
// everything is allowed. It runs on the daemon's core thread.
//
// A secret token admits a machine, but several jobs may use one token in turn. So the first machine
// draws an id, which travels in the JobRecord of each *sync*, the status message between daemons.
// Two daemons with different ids are still of one job, as after a restart, unless one's machine has
// already finished the other's job, or the first machine of either has finished.
//
// An operator's stop applies to the whole job, unless a part of the job trains on. Each daemon
// knows of it, so trainers that were loading, joining or cut off meanwhile do not undo it.
//
// The daemon calls LaunchChanged, Admit and Steer as news comes from its launcher, other daemons
// and operators, and Tick on a timer. Before it exits, it polls MustStay until that is false. A
// *run* is a named group of replicas that train one model, and a job may have several.
//
// job.cc follows the job's progress, and job_founding.cc has the rules for starting runs.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <set>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/collective/local_members.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/job/replicated_job_record.h"
#include "daemon/core/messages/job_record.h"
#include "daemon/core/run/run_table.h"

namespace weightmesh {

// What operators have asked of a job, as far as one daemon knows.
struct JobOrders {
  std::set<std::string> stopped_runs = {};  // without those of which a replica could not save
  bool trainer_stops = false;               // a trainer of this daemon is obeying a stop
  bool is_evicted = false;                  // final for the launch

  friend bool operator==(const JobOrders&, const JobOrders&) = default;
};

class Job {
 public:
  // The pointers must outlive this.
  Job(const Launch& launch, NodeContext* context, const RunTable* runs,
      const collective::LocalMembers* ddp_members);
  Job(const Job&) = delete;
  Job& operator=(const Job&) = delete;

  // --- the launcher ---

  // The launcher has reported its new state, such as a trainer that has finished or failed.
  void LaunchChanged(Launch launch);
  // To be called several times a second. Emits NotifyLauncher after a change.
  void Tick();
  // Takes in what operators have asked for.
  void Steer(JobOrders orders);
  // Whether an operator has asked the whole job to stop. That concerns later trainers, too.
  bool is_told_to_stop() const { return !orders_.stopped_runs.empty() && !outlasts_stop_; }
  // Whether a trainer of the job has finished.
  bool ends() const { return record_.ends_at != 0; }
  // Whether the daemon must delay its exit, because others do not know yet how its launch ended.
  // Like Tick, it emits NotifyLauncher after a change.
  bool MustStay();

  // --- other daemons ---

  // What this daemon sends in each sync.
  JobRecord Record() const;
  // Takes in the record of a sync. False: its sender is of another job, and must be ignored.
  bool Admit(const SyncMessage& message);
  // Whether the job wants the machine of `node` back if that restarts as another node. It does
  // unless the machine has finished.
  bool Recalls(NodeId node) const;

  // --- runs (job_founding.cc) ---

  // Why no trainer may enter the run, for the user. Empty: one may. The launcher is told of a
  // refusal.
  std::string Refusal(const std::string& run_id, const RunConfig& config);
  // What must still happen before the replicas `waiting` may start `run`, for the user. Empty:
  // nothing.
  std::string Obstacle(const Run& run, const std::vector<ReplicaId>& waiting) const;
  // How many replicas must be there for `run` to start.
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
  struct RemoteLaunch {
    MachineId machine = 0;  // 0: that daemon has no launcher
    bool opens = false;     // it is the first machine
    uint32_t trainers = 0;
    bool has_trained = false;
    bool has_finished = false;
    bool knows_our_end = false;  // it has received how this launch ended

    bool has_launcher() const { return machine != 0; }
  };

  bool is_launched() const { return launch_.machine != 0; }  // by a launcher
  bool has_begun() const { return !record_.runs.empty(); }   // some run has started
  // Whether the first machine's trainers still decide the model and settings. `is_fixed` means a
  // fixed set of machines, as under Slurm.
  bool has_open_settings() const { return is_launched() && !launch_.is_fixed && !has_begun(); }
  // The launches whose daemons answer. Null: its record has not come yet.
  std::map<NodeId, const RemoteLaunch*> Present() const;

  // job.cc
  // Records which runs have started, and whether this machine has trained in one.
  void RecordStartedRuns();
  // Takes back the job's end if the others train on.
  void ReopenIfTrainingGoesOn();
  void NotifyLauncherOfChange();
  bool SeemsOver() const;  // a trainer has finished, and no known replica trains
  bool IsOver() const;     // likewise, and this daemon has had time to learn of all replicas
  bool IsFirstMachineLost() const;
  // Notices when an operator has stopped only some of the job's runs.
  void NoteTrainingBeyondStop();
  // Whether a reachable replica trains in that run, or in any.
  bool Trains(const Run& run) const;
  bool Trains() const;
  bool HasStopped() const;         // an operator's stop has taken effect
  bool AwaitsLostMachine() const;  // a machine fell silent a moment ago, and may be restarted

  // job_founding.cc
  // Whether the run has trained in this job before, and now starts again from a checkpoint.
  bool Resumes(const Run& run, const std::vector<ReplicaId>& waiting) const;
  size_t TrainersPresent() const;
  std::string DescribeLoss() const;  // a trainer that will never come; empty if there is none
  std::string WhyHopeless() const;   // that loss, if it keeps a waiting run from starting
  void WarnOfOtherRuns();

  NodeContext* const context_;
  const RunTable& runs_;
  const collective::LocalMembers& ddp_members_;
  const absl::Time started_at_;
  Launch launch_;                   // as the own launcher has last reported it
  ReplicatedJobRecord replicated_;  // what the daemons tell each other
  const JobRecord& record_ = replicated_.get();
  JobState state_;       // what the own launcher is told
  JobState sent_state_;  // what it was told last
  std::map<NodeId, RemoteLaunch> others_;
  uint64_t last_steps_progress_ = 0;  // how far the others came just after the job's end
  absl::Time changed_at_ = absl::InfinitePast();     // of the launcher's last message
  absl::Time waits_since_ = absl::InfiniteFuture();  // since when a replica here waits for a start
  std::set<RunKey> warned_;                          // the runs of which WarnOfOtherRuns has warned
  JobOrders orders_;
  absl::Time stop_received_at_;
  bool outlasts_stop_ = false;  // another run has trained on after the stopped ones
};

}  // namespace weightmesh
