// Averages the replicas' contributions to one *piece* (a tile of one tensor). A contribution that
// is much larger than the median is scaled down first, unless its sender has marked it as intended
// (kTrusted). Sizes are root mean squares, and the values are decoded as they are added.
#include "client/src/sync/global/optimizer/clipped_mean.h"

#include <algorithm>
#include <cmath>

#include "client/src/kernels/code_kernels.h"
#include "client/src/sync/global/optimizer/vector_math.h"

namespace weightmesh::client::global {
namespace {

// This share of the weight decay bypasses the momentum, which would otherwise amplify it.
constexpr float kDecayShare = 0.75;
// An update is clipped to this many times the median norm. A lower factor would clip healthy
// updates, and a higher one lets one bad batch move the model further.
constexpr double kClipFactor = 4;
// An update is a spike if it exceeds the largest normal update of any piece by this factor, which
// healthy training hardly does. A rollback can then discard it.
constexpr double kSpikeFactor = 2;

bool MayBeOutlier(const Contribution& contribution, const MeanOptions& options) {
  return !contribution.HasAnyFlag(kTrusted) && !options.is_statistic;
}

// When the training behind an abnormally large contribution began, or kNoSpike. One that is itself
// a mean of several replicas reports a spike among them by its flag.
uint64_t StartOfSpike(const Contribution& contribution, double normal_rms,
                      const MeanOptions& options) {
  if (options.is_consensus) return kNoSpike;
  if (contribution.HasAnyFlag(kSpike)) return contribution.update->spike_began_at;
  const bool is_large = normal_rms > 0 && contribution.rms > kSpikeFactor * normal_rms;
  return is_large && MayBeOutlier(contribution, options) ? contribution.update->began_at : kNoSpike;
}

// Adds the contribution to `mean`, as that of `factor` replicas.
void Accumulate(const Contribution& contribution, double factor, std::span<const float> global,
                const MeanOptions& options, ClippedMean* mean) {
  const CodeKernels& kernels = BestCodeKernels();
  const auto size = static_cast<uint32_t>(global.size());
  const double share = factor * mean->replica_share;
  // In a consensus, a weight that a replica has pruned counts as 0 in the mean.
  const bool takes_zeros = options.is_consensus && !options.is_statistic;
  const bool is_from_optimizer =
      !contribution.HasAnyFlag(kPlain) && !options.is_statistic && contribution.steps != 0;
  const float decay = options.separates_decay ? kDecayShare * contribution.code.weight_decay() : 0;
  TrainingSums& training = mean->training;
  const double squares_without_decay = kernels.add_summand(
      {.code = contribution.code.data,
       .count = size,
       .global = global.data(),
       .pruned = mean->pruned.data(),
       .mean = mean->values.data(),
       .share = static_cast<float>(share),
       .zero_share = takes_zeros ? static_cast<float>(contribution.mass * mean->replica_share) : 0,
       .trained = is_from_optimizer ? training.values.data() : nullptr,
       .factor = static_cast<float>(factor),
       .decay = decay});
  // A rollback is relative to its sender's version, so the outer steps since then are taken back.
  for (const PieceCode& step : contribution.steps_to_undo) {
    std::vector<float> values(size);
    kernels.decode(step.data, values.size(), values.data());
    AddScaled(-share, values, mean->values);
  }
  if (!is_from_optimizer) return;
  const double rms = decay != 0 ? std::sqrt(squares_without_decay / size) : contribution.rms;
  training.rms += factor * contribution.spread * rms;
  training.steps += contribution.mass * contribution.steps;
  training.weight_decay += contribution.mass * contribution.code.weight_decay();
  training.replicas += contribution.weight;
  training.mass += contribution.mass;
}

}  // namespace

void DropNonFinite(uint32_t size, Contributions* contributions) {
  for (Contribution& each : *contributions)
    each.rms = std::sqrt(BestCodeKernels().squares_of_code(each.code.data, size) / size);
  std::erase_if(*contributions, [](const Contribution& each) {
    return !std::isfinite(each.rms + each.normal_rms + each.spread + each.code.weight_decay());
  });
}

// Except for a statistic, the mean is over at least options.replicas_min replicas, of which the
// missing ones count as 0. `global` is the piece's weights in the shared model.
ClippedMean ComputeClippedMean(const Contributions& contributions, std::span<const float> global,
                               const MeanOptions& options, Scratch* scratch) {
  ClippedMean mean = {.values = scratch->Take(global.size()),
                      .training = {.values = scratch->Take(global.size())},
                      .pruned = std::vector<uint8_t>(global.size())};
  std::ranges::fill(mean.values, 0);
  std::ranges::fill(mean.training.values, 0);
  if (contributions.empty()) return mean;

  double mass = 0;
  for (const Contribution& each : contributions) mass += each.mass;
  mean.replica_share = 1 / (options.is_statistic ? mass : std::max(options.replicas_min, mass));
  // Accumulate clears the mark of each weight that a replica has not pruned.
  if (!options.is_statistic && mass * mean.replica_share > 0.5)
    mean.pruned.assign(global.size(), 1);

  // The limit is at least the size of a normal update of any piece. So a piece that only one
  // replica has trained, such as a rare expert, is not clipped to the others' zero.
  const double normal_rms = MedianNormalRms(contributions);
  const double usual_rms = std::max(Median(contributions, &Contribution::rms), normal_rms);
  const double usual_steps = std::max(Median(contributions, &Contribution::steps), 1.0);
  for (const Contribution& each : contributions) {
    const double relative_steps = std::max(each.steps / usual_steps, 1.0);
    const double limit = kClipFactor * usual_rms * relative_steps;
    const bool is_clipped = each.rms > limit && MayBeOutlier(each, options);
    Accumulate(each, each.mass * (is_clipped ? limit / each.rms : 1), global, options, &mean);
    mean.spike_began_at =
        std::min(mean.spike_began_at, StartOfSpike(each, normal_rms * relative_steps, options));
  }
  return mean;
}

}  // namespace weightmesh::client::global
