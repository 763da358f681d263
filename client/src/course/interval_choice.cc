// Packs the replicas' shared choice of a sync interval into one 64-bit word, and computes the next
// interval from the slowest replica's report (interval_choice.h). Words are merged by taking the
// maximum, so a later choice beats an earlier one, and a larger need beats a smaller one.
#include "client/src/course/interval_choice.h"

#include <algorithm>
#include <cmath>

namespace weightmesh::client {
namespace {

// The stride before anything is measured.
constexpr uint64_t kFirstStride = 3;
// A run that starts with a round in every step chooses after this many, when it has measured three.
constexpr uint64_t kFirstMeasuringSteps = 4;
// A choice holds for this many strides, which must cover the reports and their Lead. Needs are
// reported in the last kStridesOfReports before the lead.
constexpr uint64_t kStridesHeld = 10;
constexpr uint64_t kStridesOfReports = 2;
// The stride grows if it is less than the first factor times the need, and shrinks if it is more
// than the second. The gap keeps noise from changing it at every choice.
constexpr double kRoomMin = 1.05;
constexpr double kRoomWanted = 1.2;

// From the high bits down, the word has the step, twice the stride, and the need as a logarithmic
// level.
constexpr int kFieldBits = 12;
constexpr uint64_t kFieldMax = (1 << kFieldBits) - 1;
constexpr uint64_t kUntilMax = UINT64_MAX >> (2 * kFieldBits);
// A need is stored as a level: 32 for each doubling, about 2 % apart, from 2^-10 steps upwards.
constexpr uint64_t kLevelMax = 1023;
constexpr double kNeedLevelsADoubling = 32;
constexpr double kNeedMin = 0x1p-10;

// How many strides a report needs to reach all replicas. With two sources per round, 8 suffice for
// about 200 replicas. One that has missed a report follows when it receives the choice.
uint64_t Lead(uint64_t replicas) { return replicas <= 4 ? 4 : 8; }

}  // namespace

IntervalChoice IntervalChoice::First(uint64_t step, bool is_free, uint64_t replicas) {
  IntervalChoice first(0);
  first.until_ =
      step + (is_free ? kFirstMeasuringSteps + Lead(replicas) : kStridesHeld * kFirstStride);
  first.stride_ = is_free ? 1 : kFirstStride;
  return first;
}

IntervalChoice::IntervalChoice(uint64_t word)
    : until_(word >> (2 * kFieldBits)),
      stride_(std::clamp<uint64_t>((word >> kFieldBits & kFieldMax) / 2, 1, kStrideMax)),
      report_(word & kLevelMax) {}

uint64_t IntervalChoice::word() const {
  return (std::min(until_, kUntilMax) << kFieldBits | 2 * stride_) << kFieldBits | report_;
}

double IntervalChoice::need() const {
  return report_ == 0 ? 0
                      : kNeedMin * std::exp2(static_cast<double>(report_) / kNeedLevelsADoubling);
}

void IntervalChoice::ReportNeed(double need, uint64_t step, uint64_t replicas) {
  const uint64_t received_at = step + Lead(replicas) * stride_;
  if (received_at > until_ || received_at + kStridesOfReports * stride_ < until_) return;
  const double level = std::ceil(kNeedLevelsADoubling * std::log2(std::max(need / kNeedMin, 1.0)));
  report_ = std::max(report_, static_cast<uint64_t>(std::clamp<double>(level, 1, kLevelMax)));
}

void IntervalChoice::Advance(uint64_t step, uint64_t stride_max, uint64_t peers) {
  if (step < until_) return;
  const auto needed = [&](double room) {
    return static_cast<uint64_t>(std::ceil(room * static_cast<double>(peers) * need()));
  };
  if (report_ != 0) stride_ = std::clamp(stride_, needed(kRoomMin), needed(kRoomWanted));
  stride_ = std::min({stride_, stride_max, kStrideMax});
  report_ = 0;
  const uint64_t held = kStridesHeld * stride_;
  until_ += ((step - until_) / held + 1) * held;
}

}  // namespace weightmesh::client
