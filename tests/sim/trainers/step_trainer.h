// StepTrainer: a simulated trainer that counts steps, trains on without its daemon, and rejoins as
// client/src/entry/participation.cc does. It has no timers of its own: the test polls it.
//
// It drives a simulated daemon in tests of starts, joins and resumes. A founder first gets the
// run's initial weights (kCopying). A joiner pulls the others' weights (kCatchingUp), and waits for
// its first round (kAwaitingRound). Both then alternate between a step (kComputing) and a gossip
// round, in which they publish their weights and average them with a peer's (kCollecting). The
// *arena* is the memory that a trainer shares with its daemon.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "client/src/model/step_keeper.h"
#include "tests/sim/world/node.h"

namespace weightmesh::sim {

// The model is two numbers, each of which travels as one segment. From them a test can tell whose
// initial weights a replica has, and how much training.
struct StepModel {
  uint64_t step = 0;
  double origin = 0;           // its initial value, which no training changes
  double training = 0;         // each step adds 1
  uint64_t outside_steps = 0;  // of a checkpoint's steps, those not taken with the run
};

class StepTrainer : public AttachedTrainer {
 public:
  // `node` must outlive the trainer, and the trainer the node's process.
  StepTrainer(SimNode* node, std::string name, FoundingRecord founding, StepModel model,
              absl::Duration step_time, std::string run_id = "run");

  // Does what is due. `now` counts from any fixed time.
  virtual void Poll(absl::Duration now);
  void Kill();
  void PauseUntil(absl::Duration end) { paused_until_ = end; }

  bool has_entered() const { return has_entered_; }
  bool is_alive() const { return phase_ != Phase::kDead; }
  const StepModel& model() const { return model_; }
  // The step and the time at which it last averaged with another replica.
  uint64_t shared_step() const { return shared_step_; }
  absl::Duration shared_at() const { return shared_at_; }
  // The id that all weights which descend from one initial model share, or 0 outside a run.
  uint64_t lineage() const { return arena_ == nullptr ? 0 : arena_->page.heard.lineage; }
  uint32_t replicas() const { return arena_ == nullptr ? 0 : arena_->page.view_replicas; }
  // Whether its model does not count as the run's, as on the smaller side of a partition.
  bool is_apart() const { return arena_ == nullptr || arena_->page.is_apart; }

  // The daemon's callbacks, from AttachedTrainer.
  absl::Duration OnAdmitted(std::shared_ptr<SimArena> arena) override;
  void OnProgress(const std::string& /*message*/) override {}
  void OnStarted() override;
  void OnRefused(attach::ReplyCode code, const std::string& message) override;
  void OnLeaveFinished() override {}
  void OnDoorbell() override {}
  void OnDaemonGone() override;
  void OnClockJump(absl::Duration /*jump*/) override {}
  void OnCutOff() override;

 protected:
  enum class Phase : uint8_t {
    kOutside,
    kAttaching,
    kCopying,
    kCatchingUp,
    kAwaitingRound,
    kComputing,
    kAwaitingSlot,
    kCollecting,
    kDead
  };

  void Enter();
  void Detach(absl::Duration pause);
  void Copy();
  void CatchUp();
  void AwaitFirstRound();
  virtual void BeginTraining();
  virtual void TakeStep();
  void Publish();
  void Mix();
  void Collect(Round round);
  // Reports the delivered segments to the daemon as mixed, and returns their values.
  std::vector<std::optional<double>> TakeDelivered();
  std::vector<double> Weights() const { return {model_.origin, model_.training}; }
  void PostToDaemon(Event event) { node_->Post(absl::ZeroDuration(), std::move(event)); }

  SimNode* const node_;
  const std::string run_id_;
  const std::string name_;
  const FoundingRecord founding_;
  const absl::Duration step_time_;
  StepModel model_;
  client::StepKeeper keeper_;
  Phase phase_ = Phase::kOutside;
  bool has_entered_ = false;  // if so, it keeps training while disconnected
  bool joins_ = false;        // it enters a running job, rather than founding one
  std::shared_ptr<SimArena> arena_;
  AttachId attach_{};
  Round round_{};
  uint64_t copy_task_ = 0;                    // the daemon's last task that Copy has seen
  std::vector<std::optional<double>> taken_;  // the segments that a joiner has pulled
  uint64_t shared_step_ = 0;
  absl::Duration now_;
  absl::Duration shared_at_;
  absl::Duration paused_until_;
  absl::Duration enters_at_;  // the next attempt to attach
  absl::Duration step_ends_at_;
  absl::Duration waits_until_;  // the timeout of the current phase
};

}  // namespace weightmesh::sim
