// Simulator: a whole mesh in virtual time, on one thread: daemons, trainers, and the control and
// data planes between them. The core is that of the product. Those checks of tests/sim/check that
// must always hold run all the time. The planes check that memory is used correctly.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "absl/strings/string_view.h"
#include "tests/sim/check/limits.h"
#include "tests/sim/check/pulls.h"
#include "tests/sim/check/slots.h"
#include "tests/sim/check/waits.h"
#include "tests/sim/trainers/trainer.h"
#include "tests/sim/world/control_plane.h"
#include "tests/sim/world/data_plane.h"
#include "tests/sim/world/node.h"
#include "tests/sim/world/world.h"

namespace weightmesh::sim {

class Simulator {
 public:
  // Creates all nodes, which do not run yet, and all trainers, which are not attached yet. Trainer
  // k is on node k / replicas_per_node, has the name "replica k", and belongs to the run "run".
  explicit Simulator(SimOptions options);

  // Starts all nodes, in waves if SimOptions::wave is set. Each trainer attaches at a random time
  // within attach_spread.
  void StartAll();
  // The two parts of StartAll.
  void StartNodes();
  void AttachAll();
  // Adds another trainer on `node`, which is not attached yet. `change` may edit its options. The
  // ledger records its mixes in `ledger_row`.
  SimTrainer& AddTrainer(uint32_t node, uint32_t ledger_row,
                         const std::function<void(TrainerOptions*)>& change);

  // Calls `observer` for everything from now on. It must outlive the simulator.
  void Watch(Observer* observer) { world_->observers.push_back(observer); }

  // From now on frames and calls are lost with these probabilities.
  void Lose(double frames, double calls);
  void Inject(const SimFaults& faults);
  // Delays calls by at most `jitter`, so that they overtake each other. Some requests arrive twice.
  void Disorder(absl::Duration jitter, double duplicate);
  // Cuts all traffic between nodes a and b if apart(a, b). Their data links hang, as after a cable
  // was pulled. Null ends this.
  void Part(const std::function<bool(uint32_t, uint32_t)>& apart);
  // The steps of the trainer with this ledger row take `factor` times as long.
  void Slow(uint32_t ledger_row, double factor);

  // RunFor: advances time by `time`. RunUntil: advances time until `done` returns true; returns
  // false after `limit`.
  void RunFor(absl::Duration time);
  bool RunUntil(const std::function<bool()>& done, absl::Duration limit);
  // Runs until all trainers that were started have ended and their arenas are freed. Returns false
  // after `limit`.
  bool RunToEnd(absl::Duration limit = absl::Minutes(10));

  SimNode& node(uint32_t index) { return *nodes_[index]; }
  SimTrainer& trainer(uint32_t index) { return *trainers_[index]; }
  uint32_t nodes() const { return static_cast<uint32_t>(nodes_.size()); }
  uint32_t trainers() const { return static_cast<uint32_t>(trainers_.size()); }
  const SimOptions& options() const { return world_->options; }
  const Ledger& ledger() const { return world_->ledger; }
  Ledger& ledger() { return world_->ledger; }
  ControlPlane& control() { return *control_; }
  Network& network() { return world_->network; }
  DataPlane& data() { return *data_; }
  absl::Duration elapsed() const { return world_->queue.now() - absl::UnixEpoch(); }
  uint64_t tasks_run() const { return world_->queue.tasks_run(); }
  // Number of steps of all cores so far, and the seconds that they took since TimeCore.
  uint64_t core_steps() const { return world_->core_steps; }
  double core_seconds() const { return std::chrono::duration<double>(world_->core_time).count(); }
  void TimeCore() { world_->times_core = true; }

  // The statistics of a trainer in its core. REQUIRES: its node runs and still knows the run.
  ReplicaStatistics StatisticsOf(uint32_t trainer) const;
  // The digest of the run's view on each live node; 0 if the run is unknown there or has not
  // started.
  std::vector<uint64_t> ViewDigests(absl::string_view run_id) const;
  // Checks the whole simulation. Returns an empty string if there was no violation, no trainer
  // waits for too long, every pull of a trainer that has ended has exactly one outcome, which is
  // the one that the trainer got, and no transfer is open after all trainers have ended. Otherwise
  // describes the fault, with the seed.
  std::string Audit() const;

 private:
  static bool IsOver(const SimTrainer& trainer);
  TrainerOptions DefaultTrainer(uint32_t index) const;

  std::unique_ptr<World> world_;
  LeasedSlots leased_slots_;
  PullsEndOnce pulls_end_once_;
  Limits limits_;
  Waits waits_;
  std::unique_ptr<DataPlane> data_;
  std::unique_ptr<ControlPlane> control_;
  std::vector<std::unique_ptr<SimNode>> nodes_;
  std::vector<std::unique_ptr<SimTrainer>> trainers_;
};

}  // namespace weightmesh::sim
