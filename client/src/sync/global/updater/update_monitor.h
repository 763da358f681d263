// UpdateMonitor: learns how far training normally moves this replica's weights between two syncs,
// and classifies each new change by comparing it with that. It runs on the trainer's thread.
//
// With local_steps="auto", replicas send each other *updates*, the changes of their weights, and an
// outer optimizer with momentum turns their average into a step. That momentum must not amplify a
// change that the script has made by hand, and the damage of a bad batch must not reach the other
// replicas. So each update is judged before it is sent, piece by piece. A *piece* is a tensor or a
// part of one, and a *move* is one piece of one update.
//
// The monitor also detects weights that the script clamps, so that outer steps can respect those
// bounds.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <utility>
#include <vector>

#include "client/src/sync/global/updater/sum_tree.h"
#include "cuda/arithmetic/update_passes.h"

namespace weightmesh::client::global {

class UpdateMonitor {
 public:
  enum class Magnitude : uint8_t {
    kUsual,
    kUnusual,  // large for this piece
    kLarge,    // larger than the normal moves of any piece
    kFar,      // over 100 times that, and larger than was ever normal
  };

  // The training behind an update.
  struct Span {
    double steps = 0;
    double rates = 0;    // the sum of their learning rates; 0: unknown
    double samples = 0;  // likewise
  };
  struct Move {
    uint32_t piece = 0;  // Piece::number
    uint32_t size = 0;   // its number of values
    Span span;
    update_code::Measure measure = {};  // the move's norm, and the extremes of the weights
    // The replica trains from an 8-bit copy of the model, in which equal extremes are no sign of a
    // clamp.
    bool is_quantized = false;
  };

  explicit UpdateMonitor(uint32_t pieces) : pieces_(pieces), lengths_(pieces) {}

  Magnitude Judge(const Move& move) const;
  // Adds a move to what counts as normal.
  void Learn(const Move& move);
  // Updates the limits over all pieces. Call it after a batch of calls of Learn.
  void Sum();

  // Whether it has seen enough to judge.
  bool is_calibrated() const { return widest_.seen >= kSeenMin; }
  // The root mean square of the largest normal move of any piece. It is sent with each update, and
  // the replica that averages the updates clips outliers by it.
  double NormalRms(const Span& span) const { return widest_.For(span); }
  // The root mean square of the piece's moves, averaged over many exchanges; 0: unknown. Unlike the
  // limits of Judge, it hardly follows training that diverges.
  double Typical(uint32_t piece, double steps) const {
    const History& history = pieces_[piece];
    return history.typical * std::max(steps / history.typical_steps, 1.0);
  }
  // The range to which the script clamps the piece; infinite where it does not.
  std::pair<float, float> BoundsOf(uint32_t piece) const { return pieces_[piece].bounds; }

 private:
  // Nothing is judged before this many moves, because a run's first one may be untypically small.
  static constexpr uint32_t kSeenMin = 2;

  // A slowly decaying maximum of recent sizes: absolute, per step, and per unit of learning rate.
  struct Envelope {
    // The normal size of a move after that much training.
    double For(const Span& span) const {
      return std::max({size, size_per_step * span.steps, size_per_rate * span.rates});
    }
    // Whether the size `by` is more than `factor` times the normal one.
    bool IsExceeded(double factor, double by, const Span& span) const {
      return seen >= kSeenMin && by > factor * For(span);
    }
    void Learn(double found, const Span& span);
    // The maximum of each field.
    Envelope operator+(const Envelope& other) const;

    double size = 0;
    double size_per_step = 0;
    double size_per_rate = 0;
    uint32_t seen = 0;  // how many moves it has learned from, up to kSeenMin
  };
  struct History {
    Envelope length;   // of the root mean square
    Envelope largest;  // of the largest single value
    double typical = 0;
    double typical_steps = 1;  // the training steps behind a typical move
    update_code::Measure last = update_code::NoMeasure();
    std::pair<float, float> bounds = {-INFINITY, INFINITY};
  };

  std::pair<float, float> FindBounds(const Move& move) const;

  std::vector<History> pieces_;
  SumTree<Envelope> lengths_;  // combines History::length over all pieces
  Envelope widest_;            // that maximum as of the last Sum
  Envelope widest_ever_;       // the same without decay
};

}  // namespace weightmesh::client::global
