// StepTrainer: a simulated trainer that counts steps, trains on without its daemon, and rejoins as
// client/src/entry/participation.cc does. It has no timers of its own: the test polls it.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "client/src/model/step_keeper.h"
#include "tests/sim/world/node.h"

namespace weightmesh::sim {

// The model has two segments.
struct StepModel {
  uint64_t step = 0;
  double origin = 0;           // its initial value, which no training changes
  double training = 0;         // each step adds 1
  uint64_t outside_steps = 0;  // of a checkpoint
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
  // The step and the time at which it last mixed another replica's weights.
  uint64_t shared_step() const { return shared_step_; }
  absl::Duration shared_at() const { return shared_at_; }
  // 0 while it is in no run.
  uint64_t lineage() const { return arena_ == nullptr ? 0 : arena_->page.heard.lineage; }
  uint32_t replicas() const { return arena_ == nullptr ? 0 : arena_->page.view_replicas; }
  bool is_apart() const { return arena_ == nullptr || arena_->page.is_apart; }

  // AttachedTrainer.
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
  void Ring(Event event) { node_->Post(absl::ZeroDuration(), std::move(event)); }

  SimNode* const node_;
  const std::string run_id_;
  const std::string name_;
  const FoundingRecord founding_;
  const absl::Duration step_time_;
  StepModel model_;
  client::StepKeeper keeper_;
  Phase phase_ = Phase::kOutside;
  bool has_entered_ = false;  // so it trains on when it is outside
  bool joins_ = false;
  std::shared_ptr<SimArena> arena_;
  AttachId attach_{};
  Round round_{};
  uint64_t copy_task_ = 0;
  std::vector<std::optional<double>> taken_;
  uint64_t shared_step_ = 0;
  absl::Duration now_;
  absl::Duration shared_at_;
  absl::Duration paused_until_;
  absl::Duration enters_at_;
  absl::Duration step_ends_at_;
  absl::Duration waits_until_;
};

}  // namespace weightmesh::sim
