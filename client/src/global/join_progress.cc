// Decides whether a replica that joins a global model waits for the exact state, or starts from an
// 8-bit copy (a "brief" join; see join_progress.h). It extrapolates the time for the exact state
// from the rate at which the 8-bit copy has arrived.
#include "client/src/global/join_progress.h"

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

// A returning replica may already have most segments. Its few copies then measure nothing.
bool JoinProgress::IsExactStateQuick() const {
  const auto parameters = static_cast<double>(context_.model.layout().parameters);
  return 2 * bytes_ > parameters &&
         (context_.now - first_copy_at_) * kExactStateBytes * parameters / bytes_ <=
             std::max(kExactJoinSteps * step_seconds_, kExactJoinSeconds);
}

void JoinProgress::Advance() {
  if (context_.model.missing() != 0) return;
  if (stage_ == Stage::kQuantized) {
    is_brief_ = !IsExactStateQuick();
    stage_ = is_brief_ ? Stage::kBrief : Stage::kExact;
  }
  if (context_.model.quantized().empty()) stage_ = Stage::kDone;
}

bool JoinProgress::AwaitsExact() const {
  const auto is_exact = [](const auto& each) {
    return each.second.trains() && !each.second.is_quantized;
  };
  return stage_ == Stage::kBrief && std::ranges::any_of(context_.membership.peers(), is_exact);
}

uint32_t JoinProgress::Awaited() const {
  const GlobalModel& model = context_.model;
  return model.missing() + (stage_ == Stage::kExact ? model.quantized().size() : 0);
}

}  // namespace weightmesh::client::global
