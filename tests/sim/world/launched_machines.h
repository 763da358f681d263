// LaunchedMachines: machines on which a simulated `weightmesh run` starts a daemon and one trainer.
//
// Each launch has a new node id and an empty disk, at the address of its machine.
//
// The simulator runs the daemons' real decision logic on one thread, in virtual time. Tests use
// this to start, kill and restart the machines of a job, and check how each launcher ends. A
// SimLaunch is one run of the launcher, and a Line describes its command and its script's
// behaviour.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "tests/sim/world/simulator.h"
#include "tests/sim/world/steered_mesh.h"

namespace weightmesh::sim {

// The command and the script of one launch. Machine 0 opens the job, and the others join it.
struct Line {
  uint32_t machine = 0;
  uint32_t replicas = 1;        // how many the run needs to start
  uint64_t steps = UINT64_MAX;  // the trainer finishes at this step
  StepModel model = {};         // with origin 0 each launch gets initial weights of its own
  absl::Duration before = {};   // from the trainer's start to its entry into the run
  absl::Duration after = {};    // from its last step to its end
  bool fails = false;           // the trainer fails instead of entering the run
  bool is_fixed = false;        // a fixed set of machines, as under Slurm
  std::string run_id = "run";
  uint32_t joins_at = 0;        // the machine in --join
  MachineId identity = 0;       // 0: the same as in all other launches of this machine
  uint64_t schema = 2;          // stands for the shapes of the model
  bool is_steerable = false;    // the trainer polls for operators' requests
  std::string disk_error = {};  // if set, each save that an operator asks for fails with it
};

class SimLaunch {
 public:
  // kFinished: its trainer has reached Line::steps. kOver: the job has ended without it, or it was
  // evicted. kStopped: by an operator. kHopeless: the run can never start.
  enum class End : uint8_t { kNone, kFinished, kOver, kStopped, kFailed, kHopeless, kKilled };

  SimLaunch(SimNode* node, Line line, FoundingRecord founding);

  void Poll(absl::Duration now);
  // Ends the daemon and the trainer without notice, as a power cut would.
  void Kill();
  // The script exits with 0 at this moment, whatever its Line says.
  void Finish();
  // The trainer dies, and the launcher starts it again.
  void RestartTrainer(StepModel checkpoint, absl::Duration before);

  SimNode& node() const { return *node_; }
  End end() const { return end_; }
  const std::string& hopeless() const { return hopeless_; }  // the reason for End::kHopeless
  bool is_gone() const { return !node_->process().is_up(); }
  bool has_started_trainer() const { return enters_at_.has_value(); }
  bool trains() const { return trainer() != nullptr && trainer()->is_alive() && has_trained(); }
  bool has_trained() const { return trainer() != nullptr && trainer()->has_entered(); }
  // Null until the trainer begins to enter the run.
  const StepTrainer* trainer() const { return trainer_; }

 private:
  void Leave(End end);

  SimNode* const node_;
  Line line_;
  const FoundingRecord founding_;
  Launch launch_;
  End end_ = End::kNone;
  std::string hopeless_;
  absl::Duration now_;
  std::optional<absl::Duration> enters_at_;
  std::optional<absl::Duration> ends_at_;
  std::vector<std::unique_ptr<SteeredTrainer>> trainers_;
  SteeredTrainer* trainer_ = nullptr;
};

class LaunchedMachines {
 public:
  static constexpr absl::Duration kStepTime = absl::Milliseconds(120);
  static constexpr uint32_t kLaunchesMax = 40;

  explicit LaunchedMachines(uint64_t seed);

  // REQUIRES: no daemon runs on that machine.
  SimLaunch& Start(Line line);
  // Runs until `done`, or returns false after `limit`.
  bool Run(
      absl::Duration limit, const std::function<bool()>& done = [] { return false; });
  // Runs until the trainers of `launches` count each other as the run's replicas, and each has
  // averaged with a peer since this call. Returns false after `limit`.
  bool Mix(const std::vector<SimLaunch*>& launches, absl::Duration limit);

  Simulator& sim() { return sim_; }
  const std::vector<std::unique_ptr<SimLaunch>>& launches() const { return launches_; }

 private:
  std::vector<std::unique_ptr<SimLaunch>> launches_;
  Simulator sim_;
};

}  // namespace weightmesh::sim
