// SharedNoise: estimates how much of the noise in a replica's moves its peers have, too. Pure.
//
// The *noise* of a move is its residual after a least-squares fit to the last moves and distances.
// Noise that the peers lack adds to the distance from them, and noise that they share does not. So
// the slope of the distance over the noise gives the share. Older distances, changing peers and a
// wire's rounding do not depend on the noise, and leave that slope as it is.
#pragma once

#include <cstddef>
#include <optional>
#include <span>
#include <vector>

namespace weightmesh::client {

// One exchange of some weights of a tensor. The spans have equal sizes.
struct SampledTurn {
  std::span<const float> before;     // the trainer's steps
  std::span<const float> published;  // after those steps
  std::span<const float> pulls;      // what the average with the peers has added
};

class SharedNoise {
 public:
  struct Estimate {
    // About 1 if the peers have the same noise. About 0 if they have their own, or there is none.
    double share = 0;
    bool has_noise = false;
    bool goes_on = false;  // the move continues the last ones
  };

  // Takes the next turn of the same weights, which was mixed with the weight `alpha`. Returns
  // nothing for too few turns or weights. `scratch` only saves allocations.
  std::optional<Estimate> See(const SampledTurn& turn, double alpha, std::vector<float>* scratch);
  // A turn was missed.
  void Forget() { turns_ = 0; }

 private:
  // How many earlier exchanges the fit uses. More would explain more of the momentum, but cost time
  // and memory for each sampled weight.
  static constexpr size_t kFittedTurns = 4;

  // Of each turn its moves and then its pulls; the newest comes first.
  std::vector<float> history_;
  size_t turns_ = 0;
};

}  // namespace weightmesh::client
