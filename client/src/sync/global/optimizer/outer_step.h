// The outer optimizer of the global model, the model that all replicas share as in DiLoCo. It is
// split into *segments*, and those into *pieces*, each a tile of one tensor. Replicas train for
// some local steps, and send each segment's change, an *update*, to the replica that *owns* it. The
// owner combines the updates u_i into one step s, which everyone applies. Q is the quantization.
//
// For each piece, with k updates of H local steps, and d three quarters of their weight decay:
//
//   v_i = u_i - d, clipped to four times the usual norm;    a = mean of v_i, weighted by samples
//   r = mean norm of v_i / norm of a, within 1 and √k     how much of the updates is noise
//   m += min(H/τ, 1/4)·(a - m);    p = √r·a + 1.5·b·(r - 1)·m
//   s = Q(d + w·O(p) + (1 - w)·p + the last rounding error)
//
// m is the momentum, which remembers τ steps. O orthogonalizes a matrix, or the trained rows of an
// embedding table. w is 0 without noise and in fine-tuning, and otherwise 1. So replicas that agree
// get their plain mean. b is about 1, and falls if the decay takes much of a weight within τ steps:
// at so high a learning rate, more momentum is only more noise. If a low learning rate limits a
// pretraining, O also lengthens p, until it advances at most as far as p in the direction of p.
// While a new model moves far, a share of p is added to O(p), too.
//
// Replicas at one site first send their updates to a *delegate*, which forwards only their *sum*.
// A *consensus* is the exact average that a script requests, for example before it saves.
//
// If most replicas have *reset* a piece, as by loading a checkpoint, it gets the mean of only their
// updates, and its momentum ends. Updates that have begun before that step are dropped. A reset
// is a difference from the version that its sender had, so the steps since then are taken back.
#pragma once

#include <cstdint>
#include <vector>

#include "client/src/sync/global/format/message.h"
#include "client/src/sync/global/optimizer/minority_steps.h"
#include "client/src/sync/global/optimizer/momentum.h"
#include "client/src/sync/global/optimizer/scratch.h"

namespace weightmesh::client::global {

// The outer optimizer's state for one segment. Only the owner has it, so it restarts when the owner
// changes. Each vector is empty until it is needed.
struct OuterState {
  std::vector<float> momentum;     // scaled to one local step
  std::vector<uint16_t> residual;  // error feedback: what earlier steps have not carried, in bf16
  std::vector<LearningRateSigns> signs;  // by piece
  MinoritySteps minority;
};

// The inputs and the result of one exchange of one segment. It holds copies of all that it needs,
// so any thread can compute it without the protocol's lock.
struct Reduction {
  // Sets `result.code` and `result.tags`, and advances `state`. The result is always finite.
  void Compute(Scratch* scratch);
  // REQUIRES: `result` is computed, and is no sum.
  StepMessage ToStep() const;
  bool is_consensus() const { return result.consensus != 0; }
  // A consensus averages, and takes its votes, only among the replicas that have contributed.
  double replicas_min() const { return is_consensus() ? 0 : replicas; }
  // How many replicas the update stands for, each counted by its samples relative to the mean.
  double MassOf(const UpdateMessage& update) const {
    const bool are_known = update.samples > 0 && result.samples > 0;
    return update.weight * (are_known ? static_cast<double>(update.samples) / result.samples : 1);
  }

  const Segment* segment = nullptr;
  std::vector<UpdateMessage> updates;
  std::vector<StepMessage> last_steps;  // as GlobalModel::StepsOf, if an update may hold a reset
  // The divisor of the mean: how many replicas train. So an update has the same weight whether it
  // arrives with the others or late.
  uint32_t replicas = 1;
  double momentum_steps = 60;                   // τ
  std::optional<FixedMomentum> fixed_momentum;  // the user's rule, which replaces the one above
  std::vector<float> global;                    // the segment's values before the step
  // A piece's *peak* is its largest change in one exchange, relative to its norm. In the adaptive
  // Regime it tells fine-tuning from pretraining.
  std::vector<Record::Piece> pieces;
  OuterState state;
  // The combined updates. A delegate sends this as its sum, and an owner broadcasts ToStep(). In a
  // consensus it is the plain mean, and the rest of the outer step is carried over. Its `samples`
  // are an input: the mean of the replicas that count.
  UpdateMessage result;
};

}  // namespace weightmesh::client::global
