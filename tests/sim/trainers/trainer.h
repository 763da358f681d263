// SimTrainer: a simulated trainer. It uses the control page as the client library does. Its weights
// are one number for each segment. Its rounds are in trainer_rounds.cc, its join in
// trainer_joining.cc.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "daemon/core/base/hash.h"
#include "daemon/core/messages/run_config.h"
#include "tests/sim/world/node.h"
#include "tests/sim/world/process.h"
#include "tests/sim/world/world.h"

namespace weightmesh::sim {

struct TrainerOptions {
  std::string run_id = "run";
  std::string name;
  FoundingRecord founding;
  uint64_t rounds = 0;
  absl::Duration start_timeout;
  bool joins = false;  // joins a run that has started
  bool takes_shares = true;
};

enum class TrainerState {
  kNew,
  kAttaching,
  kCopying,  // the first weights
  kJoining,  // catches up
  kTraining,
  kLeaving,
  kLeft,
  kRefused,
  kAlone,  // its daemon has ended
  kDead,
};

class SimTrainer final : public AttachedTrainer {
 public:
  // `index` is its row in the ledger. `world` and `node` must outlive the trainer.
  SimTrainer(uint32_t index, World* world, SimNode* node, TrainerOptions options);

  // Attaches. Call it once. REQUIRES: the node runs.
  void Start();
  // SIGKILL.
  void Kill();
  // Leaves after the current step.
  void Finish() { rounds_ = 0; }
  // Resets the weights to their initial values at the next step.
  void Scatter() { scatters_ = true; }
  // Does weightmesh_consensus after the current step, and then leaves. Gives up after `timeout`.
  void Agree(double epsilon, absl::Duration timeout);
  // The first mark of its next rounds, and what it has received with the last one.
  void set_mark(uint64_t mark) { mark_ = mark; }
  uint64_t heard_mark() const { return heard_mark_; }
  void Stop();
  void Resume();

  uint32_t index() const { return index_; }
  SimNode& node() const { return *node_; }
  AttachId attach() const { return attach_; }
  TrainerState state() const { return state_; }
  bool IsDone() const {
    return state_ != TrainerState::kNew && state_ != TrainerState::kAttaching &&
           state_ != TrainerState::kCopying && state_ != TrainerState::kJoining &&
           state_ != TrainerState::kTraining && state_ != TrainerState::kLeaving;
  }
  bool is_to_finish() const { return rounds_ == 0; }
  const std::string& name() const { return options_.name; }
  ReplicaId replica() const { return MakeReplicaId(options_.run_id, options_.name); }
  attach::ReplyCode refusal() const { return refusal_; }
  const std::string& refusal_message() const { return refusal_message_; }
  const std::string& progress() const { return progress_; }
  const std::vector<double>& weights() const { return weights_; }
  const std::vector<double>& initial_weights() const { return initial_weights_; }
  // Outcomes of the pulls in the rounds that it mixed.
  const OutcomeCounts& outcomes() const { return outcomes_; }
  uint64_t steps() const { return steps_; }
  uint64_t skipped() const { return skipped_; }      // publishes that were skipped
  uint64_t abandoned() const { return abandoned_; }  // collects without an answer
  Round newest_round() const { return newest_round_; }
  // How often it has taken the others' weights over because it had stood still.
  uint64_t rejoins() const { return rejoins_; }
  // The result of Agree.
  bool has_agreed() const { return agreement_.has_value() && agreement_->agreed; }
  uint64_t agreement_rounds() const { return agreement_.has_value() ? agreement_->rounds : 0; }
  // The longest exchange: from the end of computing to the end of the step.
  absl::Duration longest_exchange() const { return longest_exchange_; }

  // AttachedTrainer. The daemon's process calls these; the rest runs in the trainer's process.
  absl::Duration OnAdmitted(std::shared_ptr<SimArena> arena) override;
  void OnProgress(const std::string& message) override { progress_ = message; }
  void OnStarted() override;
  void OnRefused(attach::ReplyCode code, const std::string& message) override;
  void OnLeaveFinished() override;
  void OnDoorbell() override;
  void OnDaemonGone() override;
  void OnClockJump(absl::Duration jump) override;
  void OnCutOff() override;

 private:
  // The current wait. A token cancels the time limits of earlier waits.
  enum class Wait { kNothing, kSlot, kCollected, kFirstRound, kMeeting, kPulledAgain };
  struct Pending {
    Round round{};
    uint32_t slot = 0;
    bool published = false;
    bool agrees = false;  // exchanged without training
    bool in_tree = false;
  };
  struct Agreement {
    double epsilon = 0;
    absl::Time deadline;
    Round first_round{};  // kNoRound: not begun
    uint64_t rounds = 0;
    bool agreed = false;
  };

  void Compute();
  void Exchange();
  void Publish();
  bool TryTakeSlot();
  void WriteSnapshot();
  void Skip();
  void AfterPublish();
  void Collect();
  void GiveUpCollect();
  bool PullsCorruptAgain();
  void Mix();
  void FinishMix(const std::vector<SimArena::InboxBuffer>& seen);
  double Add(double weight, double change) const;
  void Update();
  MixedRow MixRow(uint32_t pull, const SimArena::InboxBuffer& seen, MixedSegmentResult* result);
  void AfterMix();
  void NextStep();
  void Meet();
  void GoOnAgreeing();
  void LeaveRun();
  void Detach();
  void JoinAgain();
  void End(TrainerState state);

  // trainer_first_copy.cc
  uint64_t WeightsTag() const;
  void DoCopyTask();
  std::vector<MixedSegmentResult> TakeFirstWeights(Round tag);

  // trainer_joining.cc
  void CatchUp();
  void TakeOver();
  void EndPass();
  void EndCatchUp();
  void LookForFirstRound();
  void BeginTraining();
  bool HasFirstRound() const;
  bool joins() const { return options_.joins || rejoins_ > 0; }
  bool IsLockstep() const { return options_.founding.config.mode == Mode::kLockstep; }
  // Whether a step waits for the pulls of its own round.
  bool Waits() const { return IsLockstep() || pending_.agrees; }
  // Waits for the doorbell. Calls `expired` after `limit`. `promise` as in Observer::OnWait.
  void Await(Wait wait, absl::Duration limit, absl::Duration promise,
             void (SimTrainer::*expired)());
  void ExpireAt(absl::Time due);
  void WaitIsOver();
  void TellWait(WaitKind kind, absl::Duration promise, absl::Duration limit);
  void Tell(ProcessChange change);
  void Ring(Event event) { node_->Post(world_->options.doorbell, std::move(event)); }

  const uint32_t index_;
  World* const world_;
  SimNode* const node_;
  const TrainerOptions options_;
  SimProcess process_;
  CounterRng rng_;
  std::vector<double> weights_;
  std::vector<double> initial_weights_;
  std::vector<long double> unmixed_;  // initial weights and all updates
  std::shared_ptr<SimArena> arena_;
  AttachId attach_{};
  TrainerState state_ = TrainerState::kNew;
  attach::ReplyCode refusal_ = attach::ReplyCode::kOk;
  std::string refusal_message_;
  std::string progress_;

  Wait wait_ = Wait::kNothing;
  uint64_t wait_token_ = 0;
  absl::Time wait_due_;
  void (SimTrainer::*wait_expired_)() = nullptr;
  Pending pending_;
  Round newest_round_{};
  absl::Time exchange_begun_;
  absl::Duration longest_exchange_;
  uint64_t rounds_;  // number of steps to take
  uint64_t steps_ = 0;
  uint64_t mark_ = 0;
  uint64_t heard_mark_ = 0;
  uint64_t skipped_ = 0;
  uint64_t abandoned_ = 0;
  uint64_t rejoins_ = 0;
  uint64_t meetings_ = 0;
  uint64_t deferrals_ = 0;    // of the page, when the wait began
  uint64_t pulses_ = 0;       // of the page, at the last look
  uint64_t copy_task_ = 0;    // the last one that is done
  uint8_t repeats_left_ = 0;  // of the delivery whose corrupt segments are pulled again
  bool scatters_ = false;
  std::optional<Agreement> agreement_;
  OutcomeCounts outcomes_{};

  // During a join: the weights that were taken, by segment. Round 0: none yet.
  struct Taken {
    double value = 0;
    Round round{};
  };
  std::vector<Taken> taken_;
  Round pass_{};  // the number of the current pass
  int whole_passes_ = 0;
  absl::Time join_deadline_;
};

}  // namespace weightmesh::sim
