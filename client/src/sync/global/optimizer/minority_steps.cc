// Records the outer steps that a minority of the replicas takes, and takes them back in part when
// the others' updates of the same training steps arrive. The header explains why.
#include "client/src/sync/global/optimizer/minority_steps.h"

#include <algorithm>
#include <utility>

#include "client/src/sync/global/optimizer/outer_step.h"
#include "client/src/sync/global/optimizer/vector_math.h"

namespace weightmesh::client::global {

void MinoritySteps::Prepare(const Reduction& reduction) {
  // Updates from before this many outer steps are dropped. Weights that a script has loaded, or
  // that come from another branch, are no training that later updates could repeat.
  const bool is_training = std::ranges::all_of(reduction.updates, &UpdateMessage::is_training);
  if (++age_ > kStepsRemembered || !is_training) *this = {};
  replicas_max_ = std::max(replicas_max_, reduction.replicas);
  const bool was_minority = std::exchange(
      is_minority_, !reduction.is_consensus() && 2 * reduction.replicas <= replicas_max_);
  if (is_minority_ && !was_minority) {
    moved_.assign(reduction.segment->size, 0);
    after_step_ = reduction.result.version.step;
    age_ = 0;
  }
  if (is_minority_) last_step_ = reduction.result.run_step;

  share_to_undo_ = 0;
  if (is_minority_ || moved_.empty()) return;
  double mass = 0;
  for (const UpdateMessage& update : reduction.updates) {
    mass += reduction.MassOf(update);
    share_to_undo_ += reduction.MassOf(update) * Overlap(update);
  }
  if (mass > 0) share_to_undo_ /= std::max(mass, reduction.replicas_min());
}

void MinoritySteps::Apply(const Piece& piece, std::span<float> step) {
  if (moved_.empty()) return;
  const std::span<float> moved = std::span(moved_).subspan(piece.first, piece.size());
  if (is_minority_) AddScaled(1, step, moved);
  if (share_to_undo_ > 0) AddScaled(-share_to_undo_, moved, step);
}

double MinoritySteps::Overlap(const UpdateMessage& update) const {
  const uint64_t steps =
      std::min<uint64_t>(update.local_steps / update.tags.size(), update.run_step);
  const uint64_t after = std::max(update.run_step - steps, after_step_);
  const uint64_t last = std::min(update.run_step, last_step_);
  if (last <= after) return 0;
  return static_cast<double>(last - after) / static_cast<double>(last_step_ - after_step_);
}

}  // namespace weightmesh::client::global
