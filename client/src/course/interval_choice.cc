// The encoding of a choice, and the rule for the next one.
#include "client/src/course/interval_choice.h"

#include <algorithm>
#include <cmath>

namespace weightmesh::client {
namespace {

constexpr uint64_t kFirstStride = 3;
// Time to measure three rounds.
constexpr uint64_t kFirstMeasuringSteps = 4;
// A choice holds for this many strides. Needs are reported in the last two before the lead.
constexpr uint64_t kStridesHeld = 10;
constexpr uint64_t kStridesOfReports = 2;
// A stride grows when it has less room than the first factor, and shrinks to have the second.
constexpr double kRoomMin = 1.05;
constexpr double kRoomWanted = 1.2;
// Beyond this many local steps one peer is better. More peers come back at the second number.
constexpr uint64_t kLocalStepsToOnePeer = 60;
constexpr uint64_t kLocalStepsToMorePeers = 40;
// The share of its time that a trainer may spend on rounds.
constexpr double kCostMax = 0.05;
// Many replicas gain much from several rounds in a step, so those may cost more.
constexpr double kCostAReplica = 0.0125;
constexpr double kCostOfManyMax = 0.2;
// Slow passes raise the local steps only up to this. More would raise the loss too much.
constexpr double kLocalStepsForPassesMax = 90;

// A run has this many exchanges of each weight, whatever the passes cost. It waits for a slow link
// only for the second number, whose bytes in mod4 are fewer than those of a start and a consensus.
constexpr double kExchangesWanted = 30;
constexpr double kExchangesMin = 10;

// The word has the step, then the interval, then the report.
constexpr int kFieldBits = 12;
constexpr uint64_t kFieldMax = (1 << kFieldBits) - 1;
constexpr uint64_t kUntilMax = UINT64_MAX >> (2 * kFieldBits);
// The interval holds a stride, or this plus local steps that are fewer than the fragments.
constexpr uint64_t kFewLocalSteps = 1024;
constexpr int kLevelBits = 10;
constexpr uint64_t kLevelMax = (1 << kLevelBits) - 1;
static_assert(kPeersMax <= 1 << (kFieldBits - kLevelBits));
constexpr double kNeedLevelsADoubling = 32;
constexpr double kNeedMin = 0x1p-10;

// The strides before a choice in which the needs spread. With two sources in a round, the longer
// lead suffices for about 200 replicas. A replica that has missed a need follows when it receives
// the choice.
uint64_t Lead(uint64_t replicas) { return replicas <= 4 ? 4 : 8; }

}  // namespace

IntervalChoice IntervalChoice::First(uint64_t step, uint64_t fragments, bool is_free,
                                     uint64_t replicas) {
  IntervalChoice first(1, fragments);
  first.until_ =
      step + (is_free ? kFirstMeasuringSteps + Lead(replicas) : kStridesHeld * kFirstStride);
  first.interval_.local_steps = (is_free ? 1 : kFirstStride) * fragments;
  first.report_ = 0;
  return first;
}

IntervalChoice::IntervalChoice(uint64_t word, uint64_t fragments) : fragments_(fragments) {
  until_ = word >> (2 * kFieldBits);
  report_ = word & kFieldMax;
  const uint64_t field = (word >> kFieldBits) & kFieldMax;
  const uint64_t stride = std::max<uint64_t>(field >> 1, 1);
  interval_.has_one_peer = (field & 1) != 0;
  interval_.local_steps = stride > kFewLocalSteps ? std::min(stride - kFewLocalSteps, fragments)
                                                  : std::min(stride, kStrideMax) * fragments;
}

uint64_t IntervalChoice::word() const {
  const uint64_t steps = interval_.local_steps;
  const uint64_t stride = steps < fragments_ ? kFewLocalSteps + steps : steps / fragments_;
  const uint64_t field = stride << 1 | (interval_.has_one_peer ? 1 : 0);
  return (std::min(until_, kUntilMax) << kFieldBits | field) << kFieldBits | report_;
}

double IntervalChoice::need() const {
  const uint64_t level = report_ & kLevelMax;
  return level == 0 ? 0 : kNeedMin * std::exp2(static_cast<double>(level) / kNeedLevelsADoubling);
}

void IntervalChoice::ReportNeed(double need, uint64_t step, uint64_t replicas, uint64_t peers_max) {
  const uint64_t received_at = step + Lead(replicas) * Stride();
  if (received_at > until_ || received_at + kStridesOfReports * Stride() < until_) return;
  const double level = std::ceil(kNeedLevelsADoubling * std::log2(std::max(need / kNeedMin, 1.0)));
  const uint64_t lacking = kPeersMax - std::clamp<uint64_t>(peers_max, 1, kPeersMax);
  const auto bounded = static_cast<uint64_t>(std::clamp<double>(level, 1, kLevelMax));
  report_ = std::max(report_, lacking << kLevelBits | bounded);
}

void IntervalChoice::Advance(uint64_t step, const IntervalLimits& limits) {
  if (step < until_) return;
  if (report_ != 0) {
    const uint64_t peers_max = std::min(limits.peers_max, kPeersMax - (report_ >> kLevelBits));
    const auto needed = [&](double room, uint64_t peers) {
      return LocalStepsFor(room * static_cast<double>(peers) * need(), limits);
    };
    const uint64_t most = interval_.has_one_peer ? kLocalStepsToMorePeers : kLocalStepsToOnePeer;
    interval_.has_one_peer = limits.peers_min < peers_max && needed(kRoomMin, peers_max) > most;
    const uint64_t peers = interval_.has_one_peer ? limits.peers_min : peers_max;
    interval_.local_steps =
        std::clamp(interval_.local_steps, needed(kRoomMin, peers), needed(kRoomWanted, peers));
  }
  interval_.local_steps = std::min(interval_.local_steps, limits.local_steps_max);
  report_ = 0;
  const uint64_t held = kStridesHeld * Stride();
  until_ += ((step - until_) / held + 1) * held;
}

uint64_t IntervalChoice::Stride() const {
  return std::max<uint64_t>(interval_.local_steps / fragments_, 1);
}

// More than half as many local steps as fragments gain too little to wait for rounds.
uint64_t IntervalChoice::LocalStepsFor(double stride, const IntervalLimits& limits) const {
  stride = std::min<double>(stride, kStrideMax);
  const auto few = static_cast<uint64_t>(std::ceil(stride * static_cast<double>(fragments_)));
  const uint64_t steps = std::max(few, limits.local_steps_min);
  return 2 * steps <= fragments_ ? steps : static_cast<uint64_t>(std::ceil(stride)) * fragments_;
}

double CostAllowed(uint64_t replicas) {
  return std::clamp(kCostAReplica * static_cast<double>(replicas), kCostMax, kCostOfManyMax);
}

double StrideAllowed(double transfer, uint64_t fragments, uint64_t run_steps) {
  const auto parts = static_cast<double>(fragments);
  const auto steps = static_cast<double>(run_steps);
  const double hiding = parts * (transfer < 0.5 ? transfer : std::ceil(kRoomWanted * transfer));
  const double most = std::clamp(hiding, steps / kExchangesWanted, steps / kExchangesMin);
  const double stride =
      most < parts ? std::floor(std::min(most, parts / 2)) / parts : std::floor(most / parts);
  return stride / kRoomWanted / std::exp2(1 / kNeedLevelsADoubling);
}

// A step with k rounds has k passes, and waits for k - 1 transfers.
double StrideNeeded(double transfer, double passes, uint64_t fragments, uint64_t replicas) {
  const double several = (passes + transfer) / (CostAllowed(replicas) + transfer);
  if (passes < kCostMax || kRoomMin * several <= 0.5) return std::max(transfer, several);
  const double most = std::max(kLocalStepsForPassesMax / static_cast<double>(fragments), 0.9);
  return std::max(transfer, std::min(passes / kCostMax, most));
}

}  // namespace weightmesh::client
