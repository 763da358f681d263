// Engine: one way to sync a model. The rest of the library runs the rounds, joins and global
// averages that all ways share, and leaves to the engine what happens to the weights in them.
//
//   gossip/     Each round carries the whole model, which the replica averages with a few peers'.
//   fragments/  Each round carries one fragment while the training goes on, as in streaming DiLoCo.
//   global/     Rounds are empty, and updates go to one shared model (local_steps="auto").
//
// attach::Engine names them, and round/local_model.cc makes the one that the options ask for. An
// engine runs on the trainer's thread, and outlives the replica's connections to its daemon.
//
// In a *round*, a replica *publishes* a *snapshot* in shared memory, its daemon fetches the peers'
// snapshots in slices (*segments*), and the replica *mixes* those into its weights.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>

#include "client/src/guards/jump_guard.h"
#include "client/src/guards/same_data_watch.h"
#include "client/src/link/progress_caller.h"
#include "client/src/link/wait_limit.h"
#include "client/src/weights/processor.h"
#include "proto/effort.h"

namespace weightmesh::client {

// Called a few times a second during a wait. True ends the wait.
using EndsWait = std::function<bool()>;

// The replica's place in its run, as the daemon has told it at an attach.
struct PlaceInRun {
  uint64_t replica_high = 0;
  uint64_t replica_low = 0;
  uint64_t lineage = 0;  // identifies the run's weights
  uint64_t step = 0;     // of those weights
  uint64_t other_replicas = 0;
};

// One attempt to join. The two functions fetch from a running replica, the *donor*.
struct JoinAttempt {
  PlaceInRun place;
  WaitLimit* limit = nullptr;
  ProgressCaller* progress = nullptr;
  std::string* warning = nullptr;  // for the user, after a success
  // Copies the trainer's state, if it has any. With `is_brief` a shortened one will do.
  std::function<Status(bool is_brief)> fetch_state;
  // Copies the exact weights. It gives up sooner if the join can do without them.
  std::function<Status(std::span<float> to, bool is_optional)> fetch_weights;
};

enum class RoundPurpose {
  kTraining,
  kAverage,  // part of a global average, which the rounds themselves compute
  kBarrier,  // only waits until all replicas have called for a global average
};

// A round whose pulls have ended. Element [peer · segments + segment] of the spans is one pull.
struct ArrivedRound {
  RoundPurpose purpose = RoundPurpose::kTraining;
  std::span<const Delivery> deliveries;
  std::span<SegmentMix> mixes;  // receives the outcomes of the deliveries
  size_t segments = 0;
  const std::byte* own_snapshot = nullptr;
  float alpha = 0;  // the weight of a peer
  // Call it after mixing one peer's whole snapshot. It keeps NaN and jumps from spreading.
  std::function<Status(size_t peer)> guard;
};

// One training step, for an engine that syncs between the rounds.
struct TrainingStep {
  uint64_t step = 0;
  weightmesh_streaming terms = {};
  std::function<bool()> is_behind;  // whether another replica is further in the training
  EndsWait ends_wait;
};

// What such a step has found.
struct StepFindings {
  Anomaly anomaly = Anomaly::kNone;
  std::string warning;
  bool has_same_batches = false;  // the replicas seem to train on identical batches
};

// The replicas that have met in a barrier, and now want their exact average.
struct Barrier {
  // Is told that the average has changed the weights from index `first` on.
  using OnWindow = std::function<void(uint64_t first, std::span<const float> before,
                                      std::span<const float> after)>;

  uint64_t key = 0;  // not 0; the same on all members
  uint32_t members = 0;
  bool only_receives = false;  // this replica is far behind, so it adds nothing to the mean
  WaitLimit* limit = nullptr;
  EndsWait ends_wait;
  // Averages one part of the model after another in fp32. The callback may be empty.
  std::function<Status(const OnWindow&)> average_in_windows;
};

class Engine {
 public:
  virtual ~Engine() = default;

  // Call it once, before all others. `processor` must outlive this.
  virtual Status Prepare(Processor* processor) = 0;

  // Whether a snapshot is a copy of the whole model, from which a new replica can begin.
  virtual bool snapshots_hold_model() const { return false; }
  // Whether that copy is exact. Otherwise a global average needs a barrier, and then Average.
  virtual bool snapshots_are_exact() const { return false; }

  // --- Start ---

  // Unless snapshots hold the model, a founder receives the first weights into `stage`, and
  // TakeStaged makes them the trainer's.
  virtual std::span<float> stage() { return {}; }
  virtual Status TakeStaged(const Weights& /*weights*/) { return {}; }
  // Begins to sync from the trainer's weights, which the run has accepted.
  virtual Status Start(const Weights& /*weights*/, const PlaceInRun& /*place*/) { return {}; }
  // Waits a moment until the others have what this replica has sent.
  virtual void Flush() {}
  // The connection to the daemon ends. Start or FetchModel begins the next one.
  virtual void Close() {}

  // --- Join ---

  // Fetches the trainer's state, and what snapshots lack of the model. The weights stay as they
  // are.
  virtual Status FetchModel(const JoinAttempt& attempt) = 0;
  // Overwrites the weights with the result. If snapshots hold the model, `newest` has a verified
  // one of each segment.
  virtual Status TakeModel(const Weights& weights, std::span<const Delivery> newest) = 0;

  // --- Step ---

  // Takes the outer optimizer's settings. INVALID names a value that is out of range.
  virtual Status Set(const weightmesh_streaming& /*settings*/) { return {}; }
  // Writes the snapshot of the round key.round into `slot`. `step` is the trainer's step, or else
  // the round's number. It is empty in a barrier. `*anomaly` says if unusable weights were
  // replaced.
  virtual Status Publish(const SealKey& key, std::optional<uint64_t> step, const Weights& weights,
                         std::byte* slot, Anomaly* anomaly) = 0;
  // From how many peers that round should fetch; 0: as many as the options allow.
  virtual uint64_t peers_max() const { return 0; }
  virtual Status Mix(const ArrivedRound& round, const Weights& weights,
                     weightmesh_round* result) = 0;
  // Passes samples of the round that has just ended to the detector of identical batches.
  virtual void ShowTurn(const Weights& /*weights*/, SameDataWatch* /*watch*/) const {}
  // Follows each training step if the course asks for that. Adds its waits to `result`.
  virtual Status Step(const Weights& /*weights*/, const TrainingStep& /*step*/,
                      StepFindings* /*found*/, weightmesh_round* /*result*/) {
    return {};
  }

  // --- Average ---

  // The trainer has stopped for a global average, so nobody should wait for its next step.
  virtual void BeginAverage() {}
  // Gives the barrier's members their exact mean. `*anomaly` is as in Publish.
  virtual Status Average(const Weights& /*weights*/, const Barrier& barrier, Anomaly* /*anomaly*/) {
    return barrier.average_in_windows(nullptr);
  }
  // The average is over, with or without success, and the weights are finite.
  virtual Status EndAverage(const Weights& /*weights*/) { return {}; }

  // --- Reset ---

  // Something other than training has changed the tensors that `weights.replaced` names.
  virtual Status Reset(const Weights& /*weights*/) { return {}; }

  // --- Checkpoints and statistics. These also work without a connection. ---

  // As weightmesh_read_global. REQUIRES: the range is within the model.
  virtual Status ReadGlobal(uint64_t /*first*/, std::span<float> to, int* /*is_worth_saving*/) {
    return to.empty() ? Status() : Invalid("the run has no global model: save the weights");
  }
  // As weightmesh_is_quantized.
  virtual bool IsQuantized() { return false; }
  virtual void Describe(weightmesh_totals* /*totals*/) {}
  virtual void DescribeEffort(steering::Effort* /*effort*/) {}
};

}  // namespace weightmesh::client
