// ChangeWatch: distinguishes what an optimizer does to a tensor from what a script does, such as a
// reset or a clamp. It knows only samples of the values, and their extremes. Pure.
//
// A change counts if it is several times as large as the tensor's usual moves. A smaller one is
// taken for training, and so does no more harm than a few intervals of training could.
#pragma once

#include <algorithm>
#include <cstdint>
#include <optional>
#include <span>

#include "client/src/weights/streamer.h"

namespace weightmesh::client {

// One turn of a tensor, or of its part in a fragment. The spans hold the same samples.
struct TensorSight {
  std::span<const float> left;       // as the last outer step has left them
  std::span<const float> published;  // after the local steps
  std::span<const float> now;        // after the steps of the round in flight, if there are any
  TensorMeasure measure;             // of all published values
  uint64_t steps = 1;                // since the last turn
  bool is_trained = true;            // false: the trainer says that no optimizer has it
};

// A value to which the script clamps the tensor.
struct Clamp {
  std::optional<float> bound;
  bool is_reached = false;  // in this turn, while other weights move
};

struct ChangeFindings {
  bool has_jumped = false;  // too far for a spike of an optimizer
  bool is_training = true;  // false: the outer step must only average
  // A single weight that moves further during a round was not moved by an optimizer.
  float far = kLargestFp32;
  Clamp low;
  Clamp high;
};

// The mean squared move of samples, counting only those that were cut back to 0 or to a clamp.
// `measure` is of the tensor to which `to` belongs.
double CutSquared(std::span<const float> from, std::span<const float> to,
                  const TensorMeasure& measure);

class ChangeWatch {
 public:
  // A hard batch can look like a jump, but is small beside the values. `heeds_small_jumps`: it ends
  // the outer step's momentum all the same. REQUIRES: there is at least one sample.
  ChangeFindings Look(const TensorSight& sight, bool heeds_small_jumps);

 private:
  // The largest of some sizes. Old ones count less, and one outlier counts little.
  class Usual {
   public:
    // A turn of `steps` steps begins. More steps lead further, and fewer do not lower the size.
    void BeginTurn(double steps) {
      steps_ = steps;
      size_ = std::max(size_, size_a_step_ * steps);
    }
    // `factor` times the usual size. Infinity while that is unknown.
    double Limit(double factor) const;
    void Learn(double size, double decay, bool is_outlier);
    double size() const { return size_; }

   private:
    double size_ = 0;
    double size_a_step_ = 0;
    double steps_ = 1;
    uint32_t seen_ = 0;
  };

  // Returns whether one of them is new.
  bool FindClamps(const TensorSight& sight, bool has_moved, ChangeFindings* findings);

  Usual local_move_;       // root mean square, from `left` to `published`
  Usual largest_move_;     // TensorMeasure::move
  bool is_dense_ = false;  // training moves many of the samples in each turn
  bool jumped_in_flight_ = false;
  std::optional<TensorMeasure> last_;
  std::optional<float> low_;
  std::optional<float> high_;
};

}  // namespace weightmesh::client
