// What the launcher, its daemon and the other daemons exchange about a job. Plain data, which
// mirrors proto/weightmesh/v1/job.proto.
//
// A *launch* is one execution of `weightmesh run`, which starts a daemon and trainers on one
// machine. A *job* is all launches that train together. The *first machine* starts the job, and all
// others are told to join it. No machine coordinates, so the daemons pass this record around to
// learn whether the job has started, finished or failed.
#pragma once

#include <cstddef>
#include <cstdint>
#include <set>
#include <string>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"

namespace weightmesh {

// The same for all launches on one machine, or of one Slurm task.
using MachineId = uint64_t;

// A record travels in every sync, the status message that daemons send each other. So these limits
// bound the size of syncs, and what a peer can make this daemon store.
constexpr size_t kJobRunsMax = 256;
constexpr size_t kFinishedMachinesMax = 4096;
constexpr size_t kFailureBytesMax = 512;

// What one daemon tells the others.
struct JobRecord {
  // About the sender's launch.
  MachineId machine = 0;     // 0: no launcher has started the sender, so there is no record
  bool opens = false;        // the sender is the first machine
  uint32_t trainers = 0;     // that run or will be started there
  bool has_trained = false;  // one of them has been in a run that had started

  // About the whole job.
  uint64_t id = 0;             // drawn by the first machine; 0: the sender has not met the job yet
  MachineId first_node = 0;    // the first machine
  uint32_t replicas = 0;       // with which the job begins
  std::set<RunKey> runs = {};  // hashes of the names of the runs that have started
  // One more than the step, or else the gossip round, at which a trainer has finished. 0: none has,
  // or the others have trained on without it.
  uint64_t ends_at = 0;
  std::set<MachineId> finished = {};  // the machines whose launches have finished at `ends_at`
  bool first_node_has_finished = false;
  // The failure of a launch whose machine has not started again, where it was, and how long ago.
  std::string failure = {};
  MachineId failed_machine = 0;
  absl::Duration failure_age = {};

  friend bool operator==(const JobRecord&, const JobRecord&) = default;
};

// What a daemon tells its own launcher after each change. Only `record` goes to other daemons.
struct JobState {
  JobRecord record = {};
  // This daemon knows whether the job is over, usually because another daemon of it answers.
  bool has_met = false;
  // This machine has already finished the job that it has found, and has met no other job.
  bool awaits_next_job = false;
  bool is_over = false;             // a trainer has finished, and no replica trains
  bool has_refused = false;         // the daemon has refused a trainer because the job is over
  bool first_node_is_lost = false;  // the first machine has not finished, and does not answer
  // The launch has finished, but the daemon stays to tell lost machines that the job is over.
  bool awaits_lost = false;
  // For people: why a run for which trainers wait can never start. Empty: it may still start.
  std::string hopeless = {};
  bool is_stopped = false;  // an operator has stopped the job, or a trainer on this machine
  bool is_evicted = false;  // an operator has evicted this machine, so the launch must end

  friend bool operator==(const JobState&, const JobState&) = default;
};

// What a launcher tells its daemon, at the start and after each change.
struct Launch {
  MachineId machine = 0;    // 0: no launcher has started this daemon
  bool opens = false;       // this is the first machine
  uint32_t replicas = 0;    // on the first machine: how many replicas the job begins with
  bool is_fixed = false;    // no machine will replace a lost one, as under Slurm
  bool may_return = false;  // the job may be running already, and its machines will call this one
  uint32_t trainers = 0;    // that run or will be started
  uint32_t trainers_finished = 0;
  bool has_finished = false;  // the launch has nothing more to do in this job
  std::string failure = {};   // for people: which trainer has ended for good, and how
  JobRecord known = {};       // the last record of the launch's previous daemon, if that has died
};

}  // namespace weightmesh
