// LossCurve: detects from the training loss when its steep first part is over. Local steps begin
// only then, because replicas drift apart quickly before. It has no clock or I/O.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

#include "client/include/weightmesh/course.h"

namespace weightmesh::client {

// Keeps the curve in bounded memory, as the means of windows of equal length.
class LossCurve {
 public:
  // A flat loss may belong to a trained model, or to one that has not begun to learn. So it is as
  // useless as no loss. In both cases the steep part counts as over after this step.
  static constexpr uint64_t kBlindSteps = 1000;

  LossCurve() = default;
  // Empty if the record has no curve, or none that `Save` can have written.
  explicit LossCurve(const weightmesh_record& record);

  // Ignores a loss that is not finite, as from an overflow in half precision.
  void Add(double loss);
  bool empty() const { return count_ == 0 && summed_ == 0; }
  // `step` is that of the run.
  bool HasFlattened(uint64_t step) const;
  void Save(weightmesh_record* record) const;

 private:
  double Mean(size_t begin, size_t end) const;

  double first_ = 0;  // the mean of the first stretch
  std::array<double, WEIGHTMESH_LOSS_MEANS_MAX> means_ = {};
  size_t count_ = 0;
  uint64_t stretch_ = 5;  // the losses in one window
  // Of the stretch that is not full yet.
  double sum_ = 0;
  uint64_t summed_ = 0;
};

}  // namespace weightmesh::client
