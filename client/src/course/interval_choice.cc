// Lets the replicas agree on the *stride*, the number of training steps between two sync rounds,
// without a leader.
//
// The choice is packed into one 64-bit word that travels with every round, and each replica keeps
// the largest word that it has seen. The word holds `until`, the step of the next choice, then the
// present stride, and then the largest reported *need*. A need is the number of steps that a
// replica's transfer takes. So a later choice beats an earlier one, and a larger need beats a
// smaller.
//
// Replicas report their needs early enough for the word to reach everyone. At `until`, each then
// computes the same new stride from the same word.
#include "client/src/course/interval_choice.h"

#include <algorithm>
#include <cmath>

namespace weightmesh::client {
namespace {

// The stride before anything is measured.
constexpr uint64_t kFirstStride = 3;
// A run that starts with a round in every step chooses after this many, when it has measured three.
constexpr uint64_t kFirstMeasuringSteps = 4;
// A choice holds for this many strides. They must cover kReportStrides, in which needs are
// reported, and then the SpreadStrides in which the reports reach all replicas.
constexpr uint64_t kStridesHeld = 10;
constexpr uint64_t kReportStrides = 2;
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
constexpr double kNeedLevelsPerDoubling = 32;
constexpr double kNeedMin = 0x1p-10;

// How many strides a report needs to reach all replicas. With two peers per round, 8 suffice for
// about 200 replicas. One that has missed a report follows when it receives the choice.
uint64_t SpreadStrides(uint64_t replicas) { return replicas <= 4 ? 4 : 8; }

}  // namespace

// The choice of a run that begins at `step`. With `is_auto` (local_steps="auto"), it has a round in
// every step, and chooses again as soon as the first needs can have spread.
IntervalChoice IntervalChoice::First(uint64_t step, bool is_auto, uint64_t replicas) {
  IntervalChoice first(0);
  first.until_ = step + (is_auto ? kFirstMeasuringSteps + SpreadStrides(replicas)
                                 : kStridesHeld * kFirstStride);
  first.stride_ = is_auto ? 1 : kFirstStride;
  return first;
}

IntervalChoice::IntervalChoice(uint64_t word)
    : until_(word >> (2 * kFieldBits)),
      stride_(std::clamp<uint64_t>((word >> kFieldBits & kFieldMax) / 2, 1, kStrideMax)),
      report_(word & kLevelMax) {}

uint64_t IntervalChoice::word() const {
  const uint64_t until_field = std::min(until_, kUntilMax) << (2 * kFieldBits);
  const uint64_t stride_field = (2 * stride_) << kFieldBits;
  return until_field | stride_field | report_;
}

double IntervalChoice::need() const {
  return report_ == 0 ? 0
                      : kNeedMin * std::exp2(static_cast<double>(report_) / kNeedLevelsPerDoubling);
}

// Enters a need, but only during the period for reports. A later report would not reach all
// replicas before the choice, and an earlier one would be outdated by then.
void IntervalChoice::ReportNeed(double need, uint64_t step, uint64_t replicas) {
  const uint64_t received_at = step + SpreadStrides(replicas) * stride_;
  if (received_at > until_ || received_at + kReportStrides * stride_ < until_) return;
  const double level =
      std::ceil(kNeedLevelsPerDoubling * std::log2(std::max(need / kNeedMin, 1.0)));
  report_ = std::max(report_, static_cast<uint64_t>(std::clamp<double>(level, 1, kLevelMax)));
}

// If a choice is due, sets the stride from the largest need, and moves `until` to the next choice
// after `step`. A replica that calls this late gets the same result as the others.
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
