// LossCurve: detects from the training loss when its steep first part is over. A run with fixed
// local steps syncs after every step until then, because replicas that sync rarely drift apart
// quickly in that part. The class has no clock or I/O.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

#include "client/include/weightmesh/course.h"

namespace weightmesh::client {

// Keeps the curve in bounded memory, as the means of consecutive *windows* of equal length. When
// the array is full, neighboring windows are merged.
class LossCurve {
 public:
  // A flat loss may belong to a trained model, or to one that has not begun to learn. So it is as
  // useless as no loss. In both cases the steep part counts as over after this step.
  static constexpr uint64_t kBlindSteps = 1000;

  LossCurve() = default;
  // Restores the curve from a checkpoint or from another replica. It is empty if `record` has none,
  // or one that Save cannot have written.
  explicit LossCurve(const weightmesh_record& record);

  // Ignores a loss that is not finite, as from an overflow in half precision.
  void Add(double loss);
  bool empty() const { return count_ == 0 && summed_ == 0; }
  // Whether the steep part is over. `step` is the step that the run has reached.
  bool HasFlattened(uint64_t step) const;
  void Save(weightmesh_record* record) const;

 private:
  double Mean(size_t begin, size_t end) const;

  double first_ = 0;  // the mean of the very first window
  std::array<double, WEIGHTMESH_LOSS_MEANS_MAX> means_ = {};
  size_t count_ = 0;          // how many of means_ are in use
  uint64_t window_size_ = 5;  // the losses in one window
  // The sum and the number of the losses in the window that is not full yet.
  double sum_ = 0;
  uint64_t summed_ = 0;
};

}  // namespace weightmesh::client
