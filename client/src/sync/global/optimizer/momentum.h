// The update rules of the outer optimizer. They turn the mean a of the replicas' updates of one
// *piece* (a tile of one tensor) into the step of the shared model. In both functions `step` holds
// the plain mean at first, and may be `mean.values` itself.
#pragma once

#include <cstdint>
#include <span>

#include "client/src/sync/global/format/layout.h"
#include "client/src/sync/global/optimizer/clipped_mean.h"
#include "client/src/sync/global/optimizer/scratch.h"

namespace weightmesh::client::global {

// The rule for a user who gives outer_rate or outer_momentum:
//   m = momentum·m + a;    step = a + lead·m
struct FixedMomentum {
  float momentum = 0;
  float lead = 0;
};

void AddFixedMomentum(const FixedMomentum& rule, const ClippedMean& mean, std::span<float> momentum,
                      std::span<float> step);

// What shows how high the trainers' learning rate is. Both are per local step, and relative to the
// norm of the piece.
struct LearningRateSigns {
  double decay_max = 0;    // the largest recent weight decay
  double advance_max = 0;  // the largest progress of an orthogonalized step along the plain one
};

// One piece, with the state that the default rule updates.
struct PieceState {
  const Piece& shape;
  std::span<const float> weights;  // in the shared model, before the step
  std::span<float> momentum;       // scaled to one local step
  LearningRateSigns& signs;
  float& peak;  // the largest relative change in one sync, or the run's Regime (format/regime.h)
  uint64_t run_step = 0;  // the training step at which the updates end
};

// The default rule: momentum in proportion to the noise in the updates, and orthogonalization in
// pretraining. The momentum remembers `memory_steps` local steps. It overwrites
// `mean->training.values`. REQUIRES: several replicas have trained the piece.
void AddAdaptiveMomentum(const PieceState& piece, double memory_steps, ClippedMean* mean,
                         std::span<float> step, Scratch* scratch);

}  // namespace weightmesh::client::global
