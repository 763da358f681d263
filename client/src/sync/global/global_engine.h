// GlobalEngine: syncs a replica under local_steps="auto". It ties
// together the global model, the Updater (which reads and writes the trainer's weights) and the
// GlobalWorker (the network threads), and adds the clock and the waits that those lack. It runs on
// the trainer's thread. It is *open* while it has a connection to the daemon, and survives a
// reconnection.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// Terms:
// - x is the trainer's own weights, and g is this replica's copy of the global model.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
//
// Its rounds are empty, and only keep the replicas in step. Start or FetchModel opens it, and Close
// ends that. While it is open, each call returns WEIGHTMESH_ALONE if the daemon is gone.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "client/src/model/flat_weights.h"
#include "client/src/sync/engine.h"
#include "client/src/sync/global/global_worker.h"
#include "client/src/sync/global/optimizer/same_batch_detector.h"
#include "client/src/sync/global/sync_time_budget.h"
#include "client/src/sync/global/updater/updater.h"

namespace weightmesh::client {

class GlobalEngine final : public Engine {
 public:
  // Both must outlive this.
  GlobalEngine(const AttachPlan* plan, const FlatWeights* flat);

  Status Prepare(Processor* processor) override;
  std::span<float> stage() override;
  Status TakeStaged(const Weights& weights) override { return flat_.Write(weights, 0, stage()); }
  Status Start(const Weights& weights, const PlaceInRun& place) override;
  void Flush() override;
  void Close() override { worker_.reset(); }
  Status FetchModel(const JoinAttempt& attempt) override;
  Status TakeModel(const Weights& weights, std::span<const Delivery> newest) override;
  Status Set(const weightmesh_streaming& given) override;
  Status Publish(const SealKey&, std::optional<uint64_t>, const Weights&, std::byte*,
                 Anomaly*) override {
    return {};
  }
  Status Mix(const ArrivedRound& round, const Weights& weights, weightmesh_round* result) override;
  Status Step(const Weights& weights, const TrainingStep& step, StepFindings* found,
              weightmesh_round* result) override;
  void BeginAverage() override;
  Status Average(const Weights& weights, const Barrier& barrier, Anomaly* anomaly) override;
  Status Reset(const Weights& weights) override;
  Status ReadGlobal(uint64_t first, std::span<float> to, int* is_worth_saving) override;
  bool IsQuantized() override;
  void Describe(weightmesh_totals* totals) override;
  void DescribeEffort(steering::Effort* effort) override;

 private:
  Status Open(const PlaceInRun& place, bool joins);
  void ChooseRegime(uint64_t resumed);
  Status Sync(const Weights& weights, const TrainingStep& step, global::Progress* progress,
              weightmesh_round* result);
  bool IsWorthSaving();
  bool TakeSameBatches();
  // The worker's lock. While the engine is closed there are no threads, and the result holds none.
  std::unique_lock<std::mutex> LockIfOpen();
  // Returns a function that runs its argument with `lock` released.
  global::Unlocked Unlocking(std::unique_lock<std::mutex>& lock);
  // Completes `inputs`, and starts the step in updater_ and budget_. `measured_seconds` is the time
  // since the last Step ended, and `waited_seconds` the wait that Step's caller has already
  // counted.
  void BeginStep(const Weights& weights, global::StepInputs inputs, double measured_seconds,
                 double waited_seconds);
  // Applies the outer steps that have arrived to x, and submits the updates that are due.
  Status Advance(std::unique_lock<std::mutex>& lock, const Weights& weights,
                 global::Progress* progress);
  // Waits for segments for as long as `waits` is true.
  Status FetchWhile(const std::function<bool(const global::JoinProgress&)>& waits,
                    const JoinAttempt& attempt);
  // Returns false if the wait has ended. The trainer's callback runs without the lock.
  bool Await(std::unique_lock<std::mutex>& lock, Clock::time_point end, const EndsWait& ends_wait);

  const AttachPlan& plan_;
  const FlatWeights& flat_;
  const global::Layout layout_;
  global::GlobalModel model_{&layout_};
  global::SameBatchDetector same_batch_detector_;
  // For this many more steps, identical batches are not reported.
  uint32_t same_batch_quiet_steps_ = 0;
  std::unique_ptr<Coder> coder_;
  std::unique_ptr<global::Updater> updater_;

  // True on a replica that has started the run, from Open until the first ChooseRegime.
  bool chooses_regime_ = false;
  // The run began with newly initialized weights, and the script has not set them since.
  bool has_fresh_weights_ = false;
  // As TrainerState::fixed_momentum. It outlasts a connection to the daemon.
  std::optional<global::FixedMomentum> fixed_momentum_ = global::FixedMomentum{};
  Clock::time_point last_step_end_;
  SyncTimeBudget budget_;
  // How many own updates had been answered when a wait in Step last timed out, if one has.
  std::optional<uint64_t> answered_at_timeout_;
  std::unique_ptr<GlobalWorker> worker_;
};

}  // namespace weightmesh::client
