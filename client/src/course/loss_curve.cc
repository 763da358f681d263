// Detects when the steep first part of the training loss is over. A run with fixed local steps
// syncs after every step until then, because replicas that sync rarely drift apart quickly in that
// part.
//
// The curve is kept as the means of consecutive windows of `window_size_` losses. When the array of
// means is full, neighbors are merged and the window doubles. The test compares the mean loss over
// the second half of all steps with that over the quarter before. The state can be saved in a
// weightmesh_record, which goes into checkpoints and to replicas that join.
#include "client/src/course/loss_curve.h"

#include <algorithm>
#include <cmath>

namespace weightmesh::client {
namespace {

// Fewer losses are too noisy to judge.
constexpr uint64_t kLossesMin = 200;
// The steep part is over when the last doubling of the steps has brought at most this share of the
// loss's total fall.
constexpr double kLastShareMax = 0.15;
// A loss that has fallen by less than this share of its first value says nothing: the model may be
// trained already, or may not have begun to learn.
constexpr double kFallMin = 0.05;

}  // namespace

// Restores a saved curve. It stays empty if the record has none, or an impossible one.
LossCurve::LossCurve(const weightmesh_record& record) {
  if (record.loss_stretch == 0 || record.loss_mean_count >= means_.size()) return;
  first_ = record.first_loss;
  count_ = record.loss_mean_count;
  window_size_ = record.loss_stretch;
  std::copy_n(record.loss_means, count_, means_.begin());
}

void LossCurve::Save(weightmesh_record* record) const {
  record->first_loss = first_;
  record->loss_mean_count = count_;
  record->loss_stretch = window_size_;
  std::copy_n(means_.begin(), count_, record->loss_means);
}

// Adds a loss to the current window. One that is not finite, as from an overflow, is ignored.
void LossCurve::Add(double loss) {
  if (!std::isfinite(loss)) return;
  sum_ += loss;
  ++summed_;
  if (summed_ < window_size_) return;
  means_[count_] = sum_ / static_cast<double>(summed_);
  ++count_;
  sum_ = 0;
  summed_ = 0;
  if (count_ == 1) first_ = means_[0];
  if (count_ < means_.size()) return;
  count_ /= 2;
  window_size_ *= 2;
  for (size_t k = 0; k < count_; ++k) means_[k] = Mean(2 * k, 2 * k + 2);
}

// If the losses are too few or say nothing, the steep part counts as over from step kBlindSteps on.
bool LossCurve::HasFlattened(uint64_t step) const {
  const bool is_late = step >= kBlindSteps;
  // A trainer may report its loss only now and then, so fewer losses suffice late in the run.
  if (count_ < 4 || (count_ * window_size_ < kLossesMin && !is_late)) return is_late;
  const double before = Mean(count_ / 4, count_ / 2);
  const double last = Mean(count_ / 2, count_);
  const double fall = first_ - last;
  if (fall <= kFallMin * std::abs(first_)) return is_late;
  return before - last <= kLastShareMax * fall;
}

double LossCurve::Mean(size_t begin, size_t end) const {
  double sum = 0;
  for (size_t k = begin; k < end; ++k) sum += means_[k];
  return sum / static_cast<double>(end - begin);
}

}  // namespace weightmesh::client
