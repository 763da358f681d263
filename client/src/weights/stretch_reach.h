// StretchReach: chooses the range of the modulo quantization (wire formats mod8 and mod4) for one
// *stretch*, the part of a tensor in a segment. Those formats send only a weight's low bits, so a
// peer can decode it only if its own value is within the *reach*. proto/modulo_wire.h gives the
// rule.
#pragma once

#include <algorithm>
#include <cstdint>

#include "client/src/weights/processor.h"
#include "proto/stream_step.h"

namespace weightmesh::client {

// A round is: BeginRound, AddMove, Unit, AddComparison, EndRound. Only EndRound changes what later
// rounds see. The sums are doubles, which weights at the end of fp32's range cannot overflow.
class StretchReach {
 public:
  void BeginRound() { round_ = {}; }
  void AddMove(float move) { round_.move = std::max<double>(round_.move, move); }

  // The unit that gives the wanted reach with codes of `bits` bits. A reader takes part in one of
  // `period` exchanges.
  float Unit(uint32_t bits, uint32_t period) const {
    const double seen = std::max(any_.seen, far_.seen);
    const double margin = std::max(round_.move, seen / 2);
    double reach = drift_ + (knows_distance_ ? seen + margin : 3 * round_.move);
    if (period > 1) reach = std::max(reach + period * margin / 2, 2 * slow_.seen);
    // 8 bits have 128 units to each side. Three quarters of them are to spare.
    const double unit = reach / (bits == 4 ? 8 : 32);
    return static_cast<float>(std::min<double>(unit, kLargestFp32));
  }

  // `own_first` is the replica's first y in the range.
  void AddComparison(const RangeComparison& comparison, uint32_t bits, float own_first,
                     const Delivery& delivery) {
    if (comparison.verdict == RangeVerdict::kAbsent) return;
    if (delivery.halvings.source > delivery.halvings.own)
      return round_.slow.Add(comparison, bits, own_first, slow_.misses);
    const SourceSite site = delivery.source_site;
    round_.knows_distance |= comparison.verdict != RangeVerdict::kOnlyRounding;
    round_.has_sites |= site != SourceSite::kNoSites;
    round_.any.Add(comparison, bits, own_first, any_.misses);
    if (site == SourceSite::kOther) round_.far.Add(comparison, bits, own_first, far_.misses);
  }

  void EndRound() {
    if (round_.slow.has_compared) slow_.Learn(round_.slow, 0);
    if (!round_.any.has_compared) {
      const double straight = kStraightMoves * round_.move;
      drift_ += drift_ <= straight ? round_.move : round_.move * straight / drift_;
      return;
    }
    any_.Learn(round_.any, drift_);
    if (round_.far.has_compared) far_.Learn(round_.far, drift_);
    if (!round_.has_sites) far_ = {};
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

  // What the comparisons of one round have shown.
  struct Sighting {
    double seen = 0;
    bool has_compared = false;
    bool has_missed = false;

    void Add(const RangeComparison& comparison, uint32_t bits, float own_first, uint32_t misses) {
      has_compared = true;
      if (comparison.verdict == RangeVerdict::kMixed) {
        seen = std::max(seen, 2.0 * comparison.largest);
      } else if (comparison.verdict == RangeVerdict::kOutOfReach) {
        const double reach = double{UnitOfScale(comparison.scale)} * (1u << (bits - 1));
        seen = std::max({seen, reach * (2u << misses),
                         kSampleFactor * SampleDistance(comparison.scale, own_first)});
        has_missed = true;
      }
    }
  };
  // What those of earlier rounds have shown.
  struct Memory {
    double seen = 0;
    uint32_t misses = 0;  // sightings in a row

    void Learn(const Sighting& sighting, double drift) {
      seen = std::max(sighting.seen, sighting.has_missed ? seen + drift : seen / 2);
      misses = sighting.has_missed ? std::min(misses + 1, kMissesMax) : 0;
    }
  };
  struct Findings {
    double move = 0;
    Sighting any;
    Sighting far;   // of the sources at other sites
    Sighting slow;  // of those with a smaller share, which count for neither of the two
    bool knows_distance = false;
    bool has_sites = false;
  };

  Findings round_;
  Memory any_;
  Memory far_;
  Memory slow_;
  double drift_ = 0;
  bool knows_distance_ = false;
};

}  // namespace weightmesh::client
