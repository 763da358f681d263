// StretchReach: chooses the quantization step for the wire formats mod8 and mod4, for one *stretch*
// of the model, which is the part of a tensor in one transferred slice.
//
// Those formats round each weight to a multiple of a *unit*, and send only the low 8 or 4 bits. A
// peer can decode that only if its own value is within the *reach*, which is 128 or 8 units. Too
// small a reach causes a *miss*, and those weights are not averaged. Too large a reach is
// needlessly coarse. So this class estimates how far away the peers will be, from three quantities:
//
//   seen   the largest distance from a peer in recent rounds; a miss raises it quickly
//   move   how far this replica's weights have moved since the last round
//   drift  the moves of the rounds since a peer's values last arrived
//
// Peers at other sites and peers on slow links are met less often and are further away, so each of
// those groups has its own `seen`. cuda/arithmetic/modulo_wire.h gives the reasons for the factors.
//
// A stretch is sent in *ranges* that each have one header. Decoding a peer's range ends with one of
// these verdicts: kAbsent (it has not arrived), kMixed (it was averaged in), kOnlyRounding (it
// differs by no more than the rounding), or kOutOfReach (a miss). A *site* is a group of machines
// behind one uplink. A replica with h *halvings* takes part in only 1 of 2^h rounds.
#pragma once

#include <algorithm>
#include <cstdint>

#include "client/src/weights/processor.h"
#include "cuda/arithmetic/stream_step.h"

namespace weightmesh::client {

// A round is: BeginRound, AddMove, Unit, AddComparison, EndRound. Only EndRound changes what later
// rounds see. The sums are doubles, which weights at the end of fp32's range cannot overflow.
class StretchReach {
 public:
  void BeginRound() { round_ = {}; }
  // `move` is the largest move of a single weight in one part of the stretch.
  void AddMove(float move) { round_.move = std::max<double>(round_.move, move); }

  // The unit for codes of `bits` bits. The reach covers the drift, the distance that was last seen,
  // and a margin for this round's moves. Before any distance is known, three moves stand in for the
  // last two. The slowest receiver takes part in one of `period` rounds, and is further away the
  // longer that is.
  float Unit(uint32_t bits, uint32_t period) const {
    const double seen = std::max(any_.seen, far_.seen);
    const double margin = std::max(round_.move, seen / 2);
    double reach = drift_ + (knows_distance_ ? seen + margin : 3 * round_.move);
    if (period > 1) reach = std::max(reach + period * margin / 2, 2 * slow_.seen);
    // 4 bits have 8 units to each side. 8 bits have 128, and keep three quarters of them in
    // reserve.
    const double unit = reach / (bits == 4 ? 8 : 32);
    return static_cast<float>(std::min<double>(unit, kLargestFp32));
  }

  // Enters what decoding one range of a peer's values has shown. `own_first` is this replica's
  // first weight in that range.
  void AddComparison(const RangeComparison& comparison, uint32_t bits, float own_first,
                     const Delivery& delivery) {
    if (comparison.verdict == RangeVerdict::kAbsent) return;
    const bool is_slower_peer = delivery.halvings.source > delivery.halvings.own;
    if (is_slower_peer) return round_.slow.Add(comparison, bits, own_first, slow_.misses);
    const SourceSite site = delivery.source_site;
    // Values that differ only by their rounding say nothing about the real distance.
    round_.knows_distance |= comparison.verdict != RangeVerdict::kOnlyRounding;
    round_.has_sites |= site != SourceSite::kNoSites;
    round_.any.Add(comparison, bits, own_first, any_.misses);
    if (site == SourceSite::kOther) round_.far.Add(comparison, bits, own_first, far_.misses);
  }

  // Carries this round's findings over. Any comparison ends the drift, because it has measured the
  // real distance. The distance of other sites is forgotten once the run has no sites.
  void EndRound() {
    if (round_.slow.has_compared) slow_.Learn(round_.slow, 0);
    if (!round_.any.has_compared) {
      // Nothing has arrived. The drift first grows by the whole move, and later like a random walk.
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
  // After a miss, `seen` is at least this many times the distance from the peer's sample weight.
  static constexpr double kSampleFactor = 4;
  // For this many moves the weights are assumed to drift in a straight line.
  static constexpr double kStraightMoves = 16;
  // Misses in a row raise `seen` to 2, 4 and then always 8 times the reach that has failed.
  static constexpr uint32_t kMissesMax = 2;

  // A range's header (`scale`) holds the high bits of the peer's first weight, which can be read
  // even after a miss. This returns how far `own` is from the nearest number with those bits.
  static double SampleDistance(uint32_t scale, float own) {
    const double one_end = Fp32FromBits(scale & ~kUnitMask);
    const double other_end = Fp32FromBits(scale | kUnitMask);
    return std::max({0.0, std::min(one_end, other_end) - own, own - std::max(one_end, other_end)});
  }

  // What the comparisons of one round have shown.
  struct Observation {
    double seen = 0;
    bool has_compared = false;
    bool has_missed = false;

    void Add(const RangeComparison& comparison, uint32_t bits, float own_first, uint32_t misses) {
      has_compared = true;
      if (comparison.verdict == RangeVerdict::kMixed) {
        seen = std::max(seen, 2.0 * comparison.largest);  // `largest` is half the distance
      } else if (comparison.verdict == RangeVerdict::kOutOfReach) {
        const double reach = double{UnitOfScale(comparison.scale)} * (1u << (bits - 1));
        seen = std::max({seen, reach * (2u << misses),
                         kSampleFactor * SampleDistance(comparison.scale, own_first)});
        has_missed = true;
      }
    }
  };
  // What those of earlier rounds have shown.
  struct History {
    double seen = 0;
    uint32_t misses = 0;  // rounds in a row with a miss

    // Without a miss, `seen` falls by at most half, because the next peers may be further away.
    void Learn(const Observation& observation, double drift) {
      seen = std::max(observation.seen, observation.has_missed ? seen + drift : seen / 2);
      misses = observation.has_missed ? std::min(misses + 1, kMissesMax) : 0;
    }
  };
  // Everything about the current round.
  struct Findings {
    double move = 0;
    Observation any;   // of all peers but the slower ones
    Observation far;   // of those of them at other sites
    Observation slow;  // of the peers that sync less often than this replica
    bool knows_distance = false;
    bool has_sites = false;
  };

  Findings round_;
  History any_;
  History far_;
  History slow_;
  double drift_ = 0;
  bool knows_distance_ = false;
};

}  // namespace weightmesh::client
