// Decides when a replica that joins a run may begin to train. It fetches the model from its peers
// in slices (*segments*), one copy each, and goes through these stages:
//
//   kQuantized  It fetches the whole model at 8 bits, which also measures its link.
//   kExact      At that rate the exact weights and optimizer state arrive soon, so it waits.
//   kBrief      They would take too long, so it trains from the 8-bit model while they arrive.
//   kDone       All segments are exact.
#include "client/src/sync/global/repair/join_progress.h"

namespace weightmesh::client::global {
namespace {

// For each parameter: the weight and Adam's two moments.
constexpr double kExactStateBytes = 3 * sizeof(float);
// A joiner waits for the exact state if that takes at most the longer of these two. Higher limits
// leave a new machine idle for longer. Lower ones approximate the optimizer's state needlessly.
constexpr double kExactJoinSteps = 30;
constexpr double kExactJoinSeconds = 5;

}  // namespace

void JoinProgress::Note(const CopyMessage& copy) {
  first_copy_at_ = std::min(first_copy_at_, context_.now);
  bytes_ += static_cast<double>(copy.code->size());
  step_seconds_ = std::max(step_seconds_, static_cast<double>(copy.step_ms) / 1e3);
}

// Extrapolates the time for the exact state from the rate at which the 8-bit copies have arrived.
bool JoinProgress::IsExactStateQuick() const {
  const auto parameters = static_cast<double>(context_.model.layout().parameters);
  // A returning replica may already have most segments. Its few copies then measure nothing.
  const bool has_fetched_most = 2 * bytes_ > parameters;
  if (!has_fetched_most) return false;
  const double exact_seconds =
      (context_.now - first_copy_at_) * kExactStateBytes * parameters / bytes_;
  return exact_seconds <= std::max(kExactJoinSteps * step_seconds_, kExactJoinSeconds);
}

// Moves to the next stage once every segment has values, and to kDone once all are exact.
void JoinProgress::Advance() {
  if (context_.model.missing() != 0) return;
  if (stage_ == Stage::kQuantized) {
    is_brief_ = !IsExactStateQuick();
    stage_ = is_brief_ ? Stage::kBrief : Stage::kExact;
  }
  if (context_.model.quantized().empty()) stage_ = Stage::kDone;
}

// How many segments the replica still needs before it can train.
uint32_t JoinProgress::Awaited() const {
  const GlobalModel& model = context_.model;
  return model.missing() + (stage_ == Stage::kExact ? model.quantized().size() : 0);
}

}  // namespace weightmesh::client::global
