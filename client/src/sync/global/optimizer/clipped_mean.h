// The robust mean of the replicas' updates of one *piece* (a tile of one tensor), which is the
// first stage of the outer optimizer. Outliers are clipped, so that one bad batch cannot move the
// shared model far. The same pass collects the sums from which the momentum is computed.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "client/src/sync/global/optimizer/contribution.h"
#include "client/src/sync/global/optimizer/scratch.h"

namespace weightmesh::client::global {

constexpr uint64_t kNoSpike = UINT64_MAX;

// Sums over the replicas whose change an optimizer has made, as opposed to a load or an edit.
struct TrainingSums {
  std::span<float> values;  // clipped, and without the weight decay that bypasses the momentum
  double rms = 0;
  double steps = 0;
  double weight_decay = 0;
  double replicas = 0;
  double mass = 0;  // as in Contribution; the other sums are weighted by it
};

struct ClippedMean {
  std::span<float> values;
  TrainingSums training;
  std::vector<uint8_t> pruned;  // by weight: 1 if most replicas take part, and all have pruned it
  double replica_share = 1;     // the weight in `values` of a replica with the mean samples
  uint64_t spike_began_at = kNoSpike;  // `began_at` of the oldest abnormally large update
};

struct MeanOptions {
  double replicas_min = 0;  // the mean is over at least this many, of which missing ones count as 0
  bool is_statistic = false;  // a buffer such as BatchNorm's running mean, which is only averaged
  bool is_consensus = false;  // the script has asked for an exact average
  bool separates_decay = false;  // most of the weight decay is kept out of TrainingSums::values
};

// Sets the `rms` of each contribution of `size` values, and removes those with NaN or infinity.
void DropNonFinite(uint32_t size, Contributions* contributions);

// `global` is the piece's weights in the shared model. The result's spans lie in `scratch`, and are
// zero if there is no contribution. REQUIRES: DropNonFinite has run.
ClippedMean ComputeClippedMean(const Contributions& contributions, std::span<const float> global,
                               const MeanOptions& options, Scratch* scratch);

}  // namespace weightmesh::client::global
