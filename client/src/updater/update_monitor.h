// UpdateMonitor: judges each piece of a replica's updates by the earlier ones. Pure.
//
// The outer step must not amplify what a script has done to the weights, and no bad batch may reach
// the others.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <utility>
#include <vector>

#include "client/src/updater/sum_tree.h"
#include "proto/update_passes.h"

namespace weightmesh::client::global {

class UpdateMonitor {
 public:
  enum class Magnitude : uint8_t {
    kUsual,
    kUnusual,  // for this piece
    kLarge,    // beyond what any piece usually does
    kFar,      // over 100 times that, and beyond what was ever usual
  };

  // The training behind an update.
  struct Span {
    double steps = 0;
    double rates = 0;  // the sum of their learning rates; 0: unknown
  };
  struct Move {
    uint32_t piece = 0;  // its number
    uint32_t size = 0;
    Span span;
    update_code::Measure measure = {};
    bool is_quantized = false;  // the global model is, so equal extremes show no clamp
  };

  explicit UpdateMonitor(uint32_t pieces) : pieces_(pieces), lengths_(pieces) {}

  Magnitude Judge(const Move& move) const;
  void Learn(const Move& move);
  // Call it after some calls of Learn.
  void Sum();

  // Whether it has seen enough to judge.
  bool is_calibrated() const { return widest_.seen >= kSeenMin; }
  // UpdateMessage::reach.
  double Reach(const Span& span) const { return widest_.For(span); }
  // The root mean square of the piece's moves, over many exchanges; 0: unknown. Unlike the verdicts
  // it hardly follows training that diverges.
  double Typical(uint32_t piece, double steps) const {
    const History& history = pieces_[piece];
    return history.typical * std::max(steps / history.typical_steps, 1.0);
  }
  // The range to which the script clamps the piece; infinite where it does not.
  std::pair<float, float> BoundsOf(uint32_t piece) const { return pieces_[piece].bounds; }

 private:
  static constexpr uint32_t kSeenMin = 2;

  // The largest of the recent sizes.
  struct Envelope {
    double For(const Span& span) const {
      return std::max({size, size_per_step * span.steps, size_per_rate * span.rates});
    }
    bool IsExceeded(double factor, double by, const Span& span) const {
      return seen >= kSeenMin && by > factor * For(span);
    }
    void Learn(double found, const Span& span);
    // The wider one, in each respect.
    Envelope operator+(const Envelope& other) const;

    double size = 0;
    double size_per_step = 0;
    double size_per_rate = 0;
    uint32_t seen = 0;
  };
  struct History {
    Envelope length;
    Envelope largest;
    double typical = 0;
    double typical_steps = 1;
    update_code::Measure last = update_code::NoMeasure();
    std::pair<float, float> bounds = {-INFINITY, INFINITY};
  };

  std::pair<float, float> FindBounds(const Move& move) const;

  std::vector<History> pieces_;
  SumTree<Envelope> lengths_;
  Envelope widest_;
  Envelope widest_ever_;
};

}  // namespace weightmesh::client::global
