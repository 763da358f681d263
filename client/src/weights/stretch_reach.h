// StretchReach: the reach of one stretch, by the rule in proto/modulo_wire.h. Pure.
#pragma once

#include <algorithm>
#include <cstdint>

#include "proto/stream_step.h"

namespace weightmesh::client {

// A round is: BeginRound, AddMove, Unit, AddComparison, EndRound. Only EndRound changes what later
// rounds see. The sums are doubles, which weights at the end of fp32's range cannot overflow.
class StretchReach {
 public:
  void BeginRound() { round_ = {}; }
  void AddMove(float move) { round_.move = std::max<double>(round_.move, move); }

  // The unit that gives the wanted reach with codes of `bits` bits.
  float Unit(uint32_t bits) const {
    const double reach =
        drift_ + (knows_distance_ ? seen_ + std::max(round_.move, seen_ / 2) : 3 * round_.move);
    // 8 bits have 128 units to each side. Three quarters of them are to spare.
    const double unit = reach / (bits == 4 ? 8 : 32);
    return static_cast<float>(std::min<double>(unit, kLargestFp32));
  }

  // `own_first` is the replica's first y in the range.
  void AddComparison(const RangeComparison& comparison, uint32_t bits, float own_first) {
    if (comparison.verdict == RangeVerdict::kAbsent) return;
    round_.has_compared = true;
    round_.knows_distance |= comparison.verdict != RangeVerdict::kOnlyRounding;
    if (comparison.verdict == RangeVerdict::kMixed) {
      round_.seen = std::max(round_.seen, 2.0 * comparison.largest);
    } else if (comparison.verdict == RangeVerdict::kOutOfReach) {
      const double reach = double{UnitOfScale(comparison.scale)} * (1u << (bits - 1));
      round_.seen = std::max({round_.seen, reach * (2u << misses_),
                              kSampleFactor * SampleDistance(comparison.scale, own_first)});
      round_.has_missed = true;
    }
  }

  void EndRound() {
    if (!round_.has_compared) {
      const double straight = kStraightMoves * round_.move;
      drift_ += drift_ <= straight ? round_.move : round_.move * straight / drift_;
      return;
    }
    seen_ = std::max(round_.seen, round_.has_missed ? seen_ + drift_ : seen_ / 2);
    misses_ = round_.has_missed ? std::min(misses_ + 1, kMissesMax) : 0;
    drift_ = 0;
    knows_distance_ |= round_.knows_distance;
  }

 private:
  static constexpr double kSampleFactor = 4;
  static constexpr double kStraightMoves = 16;
  static constexpr uint32_t kMissesMax = 2;

  // How far `own` is from the nearest number whose high bits are those of the sample in `scale`.
  static double SampleDistance(uint32_t scale, float own) {
    const double one_end = Fp32FromBits(scale & ~kUnitMask);
    const double other_end = Fp32FromBits(scale | kUnitMask);
    return std::max({0.0, std::min(one_end, other_end) - own, own - std::max(one_end, other_end)});
  }

  struct Findings {
    double move = 0;
    double seen = 0;
    bool has_compared = false;
    bool knows_distance = false;
    bool has_missed = false;
  };

  Findings round_;
  double seen_ = 0;
  double drift_ = 0;
  uint32_t misses_ = 0;  // rounds in a row
  bool knows_distance_ = false;
};

}  // namespace weightmesh::client
