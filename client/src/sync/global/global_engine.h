// GlobalStream: the interface through which a replica syncs under local_steps="auto". It ties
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
// Call order:
// 1. Prepare, once.
// 2. A replica that starts the run calls Found, and then Open. A joiner calls Open, FetchQuantized,
//    Fetch and TakeGlobal.
// 3. After each training step: ChooseRegime and Step. For a consensus: PauseUpdates and
//    RunConsensus.
// 4. Flush and Close. After a lost connection, it can be opened again.
//
// Error codes are written without their prefix WEIGHTMESH_. A WaitLimit is a deadline that progress
// extends, and a ProgressCaller tells the trainer what it is waiting for.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "client/src/sync/global/optimizer/same_batch_detector.h"
#include "client/src/link/wait_limit.h"
#include "client/src/model/flat_weights.h"
#include "client/src/sync/global/global_worker.h"
#include "client/src/sync/global/sync_time_budget.h"
#include "client/src/sync/global/updater/updater.h"
#include "proto/effort.h"

namespace weightmesh::client {

class GlobalStream {
 public:
  // Called a few times a second during a wait. True ends the wait.
  using EndsWait = std::function<bool()>;

  // Both must outlive this.
  GlobalStream(const AttachPlan* plan, const FlatWeights* flat);
  // Call it once, before all others. `processor` must outlive this.
  Status Prepare(Processor* processor);

  // Takes the user's outer rate and momentum. INVALID names a value that is out of range.
  Status Set(weightmesh_streaming settings);

  // These two REQUIRE that it is closed. `stage` lends g as a buffer for the flattened model, and
  // Found starts a new global model from x.
  std::span<float> stage();
  Status Found(const Weights& weights, uint64_t step);

  // Starts the worker for one connection to the daemon. It fills in the rest of `options`.
  Status Open(GlobalWorker::Options options);
  void Close() { worker_.reset(); }
  // Waits a moment until the others have what this replica has sent.
  void Flush();

  // The rest REQUIRES that it is open. Each returns ALONE if the daemon is gone.

  // For a joiner. The first waits for an 8-bit copy of the model. `is_brief` then says that the
  // link is too slow to wait for the exact state. The second waits until the replica can train.
  // They return START_TIMEOUT or INTERRUPTED if the segments do not come.
  Status FetchQuantized(WaitLimit* limit, ProgressCaller* progress, bool* is_brief);
  Status Fetch(WaitLimit* limit, ProgressCaller* progress);
  // Sets x = g.
  Status TakeGlobal(const Weights& weights, uint64_t step);

  // Decides whether the run is pretraining or fine-tuning. Call it before Step, with the
  // checkpoint's weightmesh_regime or 0. Only the first call counts, and none on a joiner. It is
  // not done earlier, because the script may still load pretrained weights until its first step.
  void ChooseRegime(uint64_t resumed);
  // Call it after each training step. It applies outer steps, sends updates, and waits for the
  // network if the schedule asks for that. It adds the waiting time to `result`. `is_behind` says
  // whether another replica is further in the training.
  // `found` gets the work done, and any problem to warn of.
  Status Step(const Weights& weights, global::StepInputs inputs,
              const std::function<bool()>& is_behind, const EndsWait& ends_wait,
              global::Progress* found, weightmesh_round* result);
  // The script has overwritten the tensors whose byte in `tensors` is not 0. Null means all.
  void NoteSet(const uint8_t* tensors);
  // The trainer begins a consensus, so no owner should wait for its updates.
  void PauseUpdates();

  struct ConsensusPlan {
    uint64_t key = 0;  // not 0; identifies the consensus among its members
    uint32_t members = 0;
    bool is_outdated = false;  // this replica is far behind, so it only receives the mean
  };
  // Averages the members' weights. Also returns ALONE if a member has left or has another result.
  // `anomaly` says whether x was unusable, as after a NaN, and was replaced by g.
  Status RunConsensus(const Weights& weights, const ConsensusPlan& plan, WaitLimit* limit,
                      const EndsWait& ends_wait, Anomaly* anomaly);

  // These also work while it is closed.

  // Whether a checkpoint should hold g, and not x.
  bool IsWorthSaving();
  // Whether g is, or has very recently been, only an 8-bit copy. Its checkpoint must then not
  // replace an exact one.
  bool IsQuantized();
  // Copies a range of the flattened g. Outer steps go on meanwhile. REQUIRES: the range is within
  // the model.
  void Read(uint64_t first, std::span<float> to);
  // These two fill in statistics, for the trainer and for operators.
  void Describe(weightmesh_totals* totals);
  void Describe(steering::Effort* effort);
  // An estimate of the sum of (x - g)².
  double Distance() const { return updater_->Distance(); }
  // Returns true once if the replicas were found to train on identical batches.
  bool TakeSameBatches();

 private:
  // The worker's lock. While the stream is closed there are no threads, and the result holds none.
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
  Status FetchWhile(const std::function<bool(const global::JoinProgress&)>& waits, WaitLimit* limit,
                    ProgressCaller* progress);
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
