// SharedNoise: estimates how much of a replica's gradient noise its peers have, too. That is nearly
// all of it if they train on the same batches, which the user should be warned of. It has no clock
// or I/O.
//
// At each sync, it gets samples of one tensor's *move*, the change by training, and of
// its *pull*, the change by averaging with the peers. The pull is proportional to the distance from
// them. The *noise* of a move is its residual after a least-squares fit to the last moves and
// pulls.
//
// Noise that the peers lack adds to the distance from them, and noise that they share does not. So
// the slope of the distance over the noise gives the share. Older distances, changing peers and
// quantization do not depend on the noise, and leave that slope as it is.
#pragma once

#include <cstddef>
#include <optional>
#include <span>
#include <vector>

namespace weightmesh::client {

// The same sampled weights of one tensor, at one sync. The spans have equal sizes.
struct SampledSync {
  std::span<const float> before;     // before the training steps since the last sync
  std::span<const float> published;  // after those steps
  std::span<const float> pulls;      // what the average with the peers has added
};

class SharedNoise {
 public:
  struct Estimate {
    // About 1 if the peers have the same noise. About 0 if they have their own, or there is none.
    double share = 0;
    bool has_noise = false;        // false: the fit explains the move, so the share says nothing
    bool keeps_direction = false;  // the move continues the last ones
  };

  // Takes the next sync of the same weights. `alpha` is the weight of a peer in the average.
  // Returns nothing if there are too few syncs or weights. `scratch` only saves allocations.
  std::optional<Estimate> See(const SampledSync& sync, double alpha, std::vector<float>* scratch);
  // Call it when a sync was missed, because the fit needs consecutive ones.
  void Forget() { syncs_ = 0; }

 private:
  // How many earlier syncs the fit uses. More would explain more of the momentum, but cost time
  // and memory for each sampled weight.
  static constexpr size_t kFittedSyncs = 4;

  // Two rows for each sync, its moves and then its pulls. The newest sync comes first.
  std::vector<float> history_;
  size_t syncs_ = 0;
};

}  // namespace weightmesh::client
