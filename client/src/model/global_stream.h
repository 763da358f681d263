// GlobalStream: the interface through which a replica uses the global model (local_steps="auto").
// It ties together the model, the Updater and the background GlobalWorker, and adds the clock and
// the waits that those lack. It runs on the trainer's thread, and survives a reconnection to the
// daemon.
//
// x is the trainer's own weights, and g is its copy of the global model.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <vector>

#include "client/src/global/same_batch_detector.h"
#include "client/src/link/wait_limit.h"
#include "client/src/model/flat_weights.h"
#include "client/src/model/global_worker.h"
#include "client/src/updater/updater.h"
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

  // The rest REQUIRES that it is open. Each returns ALONE if the mailbox has closed.

  // For a joiner. The first waits until it knows whether the join is brief (global::JoinProgress),
  // and the second until it can train. START_TIMEOUT or INTERRUPTED if the segments do not come.
  Status FetchQuantized(WaitLimit* limit, ProgressCaller* progress, bool* is_brief);
  Status Fetch(WaitLimit* limit, ProgressCaller* progress);
  Status TakeGlobal(const Weights& weights, uint64_t step);

  // Call it before Step, with the weightmesh_regime of the checkpoint or 0. Only a founder's first
  // call counts. Until then its script may still load pretrained weights.
  void ChooseRegime(uint64_t resumed);
  // Call it after each training step. It applies steps, sends updates, and waits if the schedule
  // asks for that. It adds to `result`. `is_behind` says whether another replica is at a later
  // round.
  Status Step(const Weights& weights, global::StepInputs inputs,
              const std::function<bool()>& is_behind, const EndsWait& ends_wait,
              global::Progress* found, weightmesh_round* result);
  void NoteSet(const uint8_t* tensors);
  // The trainer begins a consensus, so no exchange should wait for it.
  void PauseUpdates();

  struct ConsensusPlan {
    uint64_t key = 0;
    uint32_t members = 0;
    bool is_outdated = false;
  };
  // Averages the members' weights. Also returns ALONE if a member has left or has another result.
  Status RunConsensus(const Weights& weights, const ConsensusPlan& plan, WaitLimit* limit,
                      const EndsWait& ends_wait, Anomaly* anomaly);

  // These also work while it is closed.

  // Whether a checkpoint should hold g, and not x.
  bool IsWorthSaving();
  // As JoinProgress::AwaitsExact.
  bool AwaitsExact();
  // As weightmesh_is_quantized.
  bool IsQuantized();
  // That range of the flattened g. Steps go on meanwhile. REQUIRES: it is within the model.
  void Read(uint64_t first, std::span<float> to);
  // Swaps g into the trainer's weights, or swaps x back, for weightmesh_show_global.
  Status Show(const Weights& weights, bool is_shown);
  bool is_shown() const { return !hidden_.empty(); }
  void Describe(weightmesh_totals* totals);
  void Describe(steering::Effort* effort);
  double Distance() const { return updater_->Distance(); }
  bool TakeSameBatches();

 private:
  std::unique_lock<std::mutex> LockIfOpen();
  global::Unlocked Unlocking(std::unique_lock<std::mutex>& lock);
  Status Advance(std::unique_lock<std::mutex>& lock, const Weights& weights,
                 global::Progress* progress);
  Status FetchWhile(const std::function<bool(const global::JoinProgress&)>& waits, WaitLimit* limit,
                    ProgressCaller* progress);
  // Returns false if the wait has ended. The trainer's callback runs without the lock.
  bool Await(std::unique_lock<std::mutex>& lock, Clock::time_point end, const EndsWait& ends_wait);

  const AttachPlan& plan_;
  const FlatWeights& flat_;
  const global::Layout layout_;
  global::GlobalModel model_{&layout_};
  global::SameBatchDetector same_batch_detector_;
  uint32_t quiet_steps_ = 0;  // for this many more steps, identical batches are not reported
  std::unique_ptr<Coder> coder_;
  std::unique_ptr<global::Updater> updater_;
  std::vector<float> hidden_;  // x, while g is shown

  bool chooses_regime_ = false;
  bool is_fresh_ = false;  // the run began with new weights, and the script has not set them since
  std::optional<global::GivenStep> given_;
  Clock::time_point stepped_at_;
  // The time of all steps, as the course has measured it, and as this clock has.
  double course_seconds_ = 0;
  double real_seconds_ = 0;
  double spare_seconds_ = 0;            // the saved-up allowance for waits
  uint64_t timed_out_at_ = UINT64_MAX;  // Counters::settled_updates when a wait last timed out
  std::unique_ptr<GlobalWorker> worker_;
};

}  // namespace weightmesh::client
