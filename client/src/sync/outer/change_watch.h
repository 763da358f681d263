// ChangeWatch: tells what an optimizer does to one tensor from what a script does, such as a reset
// or a clamp. With fixed local steps, an outer optimizer adds momentum to the replicas' average at
// each sync, which multiplies steady progress. It must not multiply the script's edits, so it asks
// this class first. The class sees only samples of the values, and the extremes. It has no clock or
// I/O.
//
// A change counts as an edit if it is several times as large as the tensor's usual moves. A smaller
// one is taken for training, and so does no more harm than a few sync intervals of training could.
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>
#include <span>

#include "client/src/weights/streamer.h"

namespace weightmesh::client {

// What one sync shows of a tensor, or of the part of it that is synced. The three spans hold the
// same sampled weights at three times.
struct TensorSight {
  std::span<const float> left;       // as the previous sync has left them
  std::span<const float> published;  // after the local steps, when they were sent to the peers
  std::span<const float> now;  // when the peers' weights have arrived; training may have gone on
  TensorMeasure measure;       // the extremes and the largest move of all published values
  uint64_t steps = 1;          // the training steps since the previous sync
  bool is_trained = true;      // false: the trainer says that no optimizer updates it
};

// A value to which the script clamps the tensor.
struct Clamp {
  std::optional<float> bound;
  bool is_reached = false;  // some weight is at the bound now, while others move
};

struct ChangeFindings {
  bool has_jumped = false;  // it has moved too far even for a loss spike, so warn the user
  bool is_training = true;  // false: the outer step must only average, without momentum
  // A single weight that moves further than this while the sync is under way was set by the script.
  float far = kLargestFp32;
  Clamp low;
  Clamp high;
};

// The mean squared move of the samples, counting only those that were pruned to 0 or cut back to a
// clamp. It shows how much of a large move is the script's pruning or clamping, and so no fault of
// the training. `measure` is of the tensor to which `to` belongs.
double CutSquared(std::span<const float> from, std::span<const float> to,
                  const TensorMeasure& measure);

class ChangeWatch {
 public:
  // Call it at each sync. A hard batch can look like a jump, but is small compared with the weights
  // themselves. With `counts_small_jumps`, such a jump still counts as an edit. REQUIRES: there is
  // at least one sample.
  ChangeFindings Observe(const TensorSight& sight, bool counts_small_jumps);

 private:
  // The usual size of a move: a slowly decaying maximum, which one outlier raises only a little.
  class Usual {
   public:
    // The next move covers `steps` steps. More steps lead further, but fewer do not lower the size.
    void BeginInterval(double steps) {
      steps_ = steps;
      size_ = std::max(size_, size_per_step_ * steps);
    }
    // `factor` times the usual size. Infinity while that is unknown.
    double Limit(double factor) const;
    void Learn(double size, double decay, bool is_outlier);
    double size() const { return size_; }

   private:
    double size_ = 0;
    double size_per_step_ = 0;  // the same per training step
    double steps_ = 1;
    uint32_t seen_ = 0;
  };

  // Updates the bounds to which the script clamps the tensor. Returns whether one of them is new.
  bool FindClamps(const TensorSight& sight, bool has_moved, ChangeFindings* findings);
  // Whether the script has applied a new clamp between `published` and `now`.
  bool IsClampedInFlight(const TensorSight& sight) const;

  Usual rms_move_;                 // root mean square, from `left` to `published`
  Usual largest_move_;             // the largest move of any single weight
  bool is_dense_ = false;          // training usually moves many of the samples
  bool jumped_in_flight_ = false;  // the last sync has seen a jump from `published` to `now`
  std::optional<TensorMeasure> last_measure_;  // as of the last sync
  std::optional<float> low_clamp_;             // the known clamps
  std::optional<float> high_clamp_;
};

}  // namespace weightmesh::client
