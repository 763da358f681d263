// The update rules of the outer optimizer, for one *piece* (a tile of one tensor). With the mean a
// of the replicas' updates and the momentum m, the default rule computes:
//
//   noise      r = mean norm of the updates / norm of a, which is 1 if they agree
//   direction  p = √r·a + 1.5·(r - 1)·m
//   step       w·(g·O(p) + d·p) + (1 - w)·p, where O orthogonalizes as in Muon
//
// O(p) is as long as p, but spreads that length over all directions. That slows a pretraining which
// its learning rate limits. The *gain* g restores the progress of a piece that changes slowly. A
// new model must also move far in a few directions, so a piece also gets the share d of p. That
// is 1 in the first steps, and later half its *drift*, which says how steadily it keeps its
// direction. It is 0 if syncs are rare.
//
// Orthogonalization harms fine-tuning, so w is 0 there. Unless the kind of run (its *regime*) is
// known, a matrix is judged by its *peak*: its largest relative change in one sync.
#include "client/src/sync/global/optimizer/momentum.h"

#include <algorithm>
#include <cmath>
#include <vector>

#include "client/src/kernels/code_kernels.h"
#include "client/src/sync/global/format/regime.h"
#include "client/src/sync/global/optimizer/orthogonalize.h"
#include "client/src/sync/global/optimizer/table_step.h"
#include "client/src/sync/global/optimizer/vector_math.h"

namespace weightmesh::client::global {
namespace {

// One sync replaces at most this share of the momentum, so that it still averages several
// syncs if they are rare.
constexpr double kMomentumRateMax = 0.25;
// The factor 1.5 of the formula for p. More momentum speeds up noisy training, but overshoots at a
// high learning rate.
constexpr double kMomentumWeight = 1.5;
// That weight is halved if weight decay removes this share of a weight within the momentum's
// memory, which is the sign of a high learning rate. The largest decay of about kDecayMemorySteps
// counts, because a schedule that is too high at its peak stays too high.
constexpr double kHalvingDecay = 0.25;
constexpr double kDecayMemorySteps = 3000;
// More local steps move a matrix further. Its peak is scaled back to this many, so that a slow link
// does not make fine-tuning look like pretraining.
constexpr double kPeakSteps = 20;
// A piece that has ever advanced by this share of its norm in a step does not change slowly. A GPT
// does so at about twice DDP's best rate, where the full gain raises its loss.
constexpr double kSufficientAdvance = 0.003;
// Where noise or oscillation dominate, the cosine between a and the earlier m is 0.2 to 0.5, and a
// longer step raises the loss. A matrix that is still far from its goal has 0.8 to 0.98. The drift
// rises between these two cosines.
constexpr double kNoisyCosine = 0.6;
constexpr double kDriftingCosine = 0.9;
// All of p would harm a GPT whose learning rate is already high.
constexpr double kDriftShare = 0.5;
// All of p is added for this many training steps, and fades over as many again. A high learning
// rate is still in its warm-up then. A fade over 128 steps raises the loss of a GPT by 0.15.
constexpr double kFirstSteps = 16;
// The share of p also fades between this many local steps and twice as many. So many steps go far
// enough in those few directions by themselves: with 12, the share raises a GPT's loss by 0.07.
constexpr double kFewLocalSteps = 5;
constexpr double kGainMax = 3;  // the cosine is about 0.7 for a matrix, and 0.35 for a table

// 1 up to `limit`, and 0 from twice that.
double Fade(double value, double limit) { return std::clamp(2 - value / limit, 0.0, 1.0); }

// Tiny values become 0, because many processors are slow at subnormal numbers.
void DecayMomentum(float factor, std::span<float> momentum) {
  BestCodeKernels().scale(factor, 0x1p-100F, momentum.data(), momentum.size());
}

double MomentumWeight(const LearningRateSigns& signs, double memory_steps) {
  return kMomentumWeight / (1 + std::pow(signs.decay_max * memory_steps / kHalvingDecay, 2));
}

double RelativeToWeights(const PieceState& piece, double rms) {
  return rms / (Rms(piece.weights) + 1e-30);
}

void UpdatePeak(const PieceState& piece, double update_rms, double local_steps) {
  if (RegimeOf(piece.peak) != Regime::kAdaptive) return;  // the field encodes a known regime
  const double change =
      RelativeToWeights(piece, update_rms * std::sqrt(std::min(kPeakSteps / local_steps, 1.0)));
  piece.peak = std::max(piece.peak, static_cast<float>(std::min(change, 1.0)));
}

// From 0 for fine-tuning to 1 for pretraining. The peak of an embedding table or output layer says
// little, because a new output layer moves far in fine-tuning, too.
double PretrainingWeight(const PieceState& piece) {
  if (piece.shape.table_columns != 0) return IsPretraining(RegimeOf(piece.peak)) ? 1 : 0;
  if (!piece.shape.is_matrix) return 0;
  return std::clamp((piece.peak - kTuningPeak) / (kTrainingPeak - kTuningPeak), 0.0, 1.0);
}

// From 0 to 1. `update` is not yet part of the momentum.
double Drift(const PieceState& piece, std::span<const float> update) {
  if (!IsPretraining(RegimeOf(piece.peak))) return 0;
  // The rare tokens of a table drift at any learning rate, so it counts only if it changes slowly.
  const double drift_max =
      piece.shape.is_matrix ? 1 : Fade(piece.signs.advance_max, kSufficientAdvance);
  const double momentum_rms = Rms(piece.momentum);
  if (momentum_rms == 0) return drift_max;  // a new model is far from its goal
  const double cosine = MeanProduct(update, piece.momentum) / (Rms(update) * momentum_rms);
  if (!(cosine > kNoisyCosine)) return 0;
  return drift_max * std::min((cosine - kNoisyCosine) / (kDriftingCosine - kNoisyCosine), 1.0);
}

// Returns d. In the first steps a model moves far and changes its direction, so its drift is low.
double AddedPlainShare(const PieceState& piece, double drift, double local_steps) {
  if (!IsPretraining(RegimeOf(piece.peak))) return 0;
  const double began_at = static_cast<double>(piece.run_step) - local_steps;
  return std::max(Fade(began_at, kFirstSteps), kDriftShare * drift) *
         Fade(local_steps, kFewLocalSteps);
}

// Returns g, and overwrites `plain`. The *full* gain advances as far along p as p does. A piece
// gets it if it changes slowly for its norm. `rms_per_step` is the size of a for one local step.
double OrthogonalGain(const PieceState& piece, std::span<float> plain,
                      std::span<const float> orthogonal, double rms_per_step) {
  // Both have the same norm, so their distance gives the cosine.
  AddScaled(-1, orthogonal, plain);
  const double cosine = 1 - std::pow(Rms(plain) / Rms(orthogonal), 2) / 2;
  if (!(cosine > 0)) return 1;
  double& advance_max = piece.signs.advance_max;
  advance_max = std::max(advance_max, RelativeToWeights(piece, cosine * rms_per_step));
  return std::clamp(kSufficientAdvance / advance_max, 1.0, std::min(1 / cosine, kGainMax));
}

// Applies g·O to `direction`. In an embedding table it changes only the rows at those offsets.
void Precondition(const PieceState& piece, std::span<const size_t> table_rows, double rms_per_step,
                  std::span<float> direction, Scratch* scratch) {
  const Piece& shape = piece.shape;
  if (!IsPretraining(RegimeOf(piece.peak)))
    return Orthogonalize(direction, shape.rows, shape.columns, scratch);
  const std::span<float> plain = scratch->Take(direction.size());
  std::ranges::copy(direction, plain.begin());
  if (shape.is_matrix) {
    Orthogonalize(direction, shape.rows, shape.columns, scratch);
  } else {
    PreconditionRows(direction, table_rows, shape.table_columns, scratch);
  }
  const auto gain = static_cast<float>(OrthogonalGain(piece, plain, direction, rms_per_step));
  const CodeKernels& kernels = BestCodeKernels();
  if (shape.is_matrix) kernels.scale(gain, 0, direction.data(), direction.size());
  for (const size_t row : table_rows) kernels.scale(gain, 0, &direction[row], shape.table_columns);
}

}  // namespace

void AddFixedMomentum(const FixedMomentum& rule, const ClippedMean& mean, std::span<float> momentum,
                      std::span<float> step) {
  DecayMomentum(rule.momentum, momentum);
  AddScaled(mean.replica_share, mean.training.values, momentum);
  AddScaled(rule.lead, momentum, step);
}

void AddAdaptiveMomentum(const PieceState& piece, double memory_steps, ClippedMean* mean,
                         std::span<float> step, Scratch* scratch) {
  // Each field of `sums` is a sum over the replicas that have trained. `share` is one replica's
  // weight in the mean, so a is `share` times `sums.values`.
  const TrainingSums& sums = mean->training;
  const double share = mean->replica_share;
  const double local_steps = sums.steps / sums.mass;
  const double rms_of_sum = Rms(sums.values);
  const double noise =
      rms_of_sum > 0 ? std::clamp(sums.rms / rms_of_sum, 1.0, std::sqrt(sums.replicas)) : 1;
  const double drift = Drift(piece, sums.values);

  // `piece.momentum` is m per local step, hence the division by `sums.steps` here and the
  // multiplication below.
  const double rate = std::min(local_steps / memory_steps, kMomentumRateMax) * sums.mass * share;
  DecayMomentum(static_cast<float>(1 - rate), piece.momentum);
  AddScaled(rate / sums.steps, sums.values, piece.momentum);
  UpdatePeak(piece, rms_of_sum / sums.mass, local_steps);
  piece.signs.decay_max =
      std::max(piece.signs.decay_max * std::exp(-local_steps / kDecayMemorySteps),
               sums.weight_decay / sums.steps);

  // This is w. It rises from 0 to 1 as the noise rises from 1 to 1.1.
  const double orthogonal_share = std::min(10 * (noise - 1), 1.0) * PretrainingWeight(piece);
  const bool preconditions = orthogonal_share > 1e-3;
  std::vector<size_t> table_rows;
  if (preconditions && !piece.shape.is_matrix)
    table_rows = FindTrainedRows(mean->values, piece.weights, piece.shape.Grid());

  // Only a is replaced in `step`. Loaded weights and most of the weight decay stay as they are.
  AddScaled(-share, sums.values, step);
  // This overwrites `sums.values` with p / share.
  const std::span<float> direction = sums.values;
  Combine(std::sqrt(noise), sums.values,
          MomentumWeight(piece.signs, memory_steps) * (noise - 1) * sums.steps, piece.momentum,
          direction);
  // A sparsely trained table has no such rows, and its O(p) is p already.
  const bool is_spread = piece.shape.is_matrix || !table_rows.empty();
  const double added_share = is_spread ? AddedPlainShare(piece, drift, local_steps) : 0;
  const double plain_share = 1 - orthogonal_share * (1 - added_share);
  if (plain_share > 0) AddScaled(share * plain_share, direction, step);
  if (preconditions) Precondition(piece, table_rows, rms_of_sum / sums.steps, direction, scratch);
  if (orthogonal_share > 0) AddScaled(share * orthogonal_share, direction, step);
}

}  // namespace weightmesh::client::global
