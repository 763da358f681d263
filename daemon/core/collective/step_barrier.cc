// The loose barrier before each training step of a `weightmesh run --ddp` job. Barrier n + 1
// follows n steps. Each machine announces its status to the others, with the barrier that it has
// reached, the one that it needs them to reach (`awaited_barrier`), and the collectives in which it
// waits (`waits`).
#include "daemon/core/collective/step_barrier.h"

#include <algorithm>
#include <utility>

namespace weightmesh::collective {
namespace {

// A late machine begins at least this far in the future, by which the others have heard of that.
constexpr absl::Duration kJoinNotice = absl::Seconds(1);

}  // namespace

// How many steps this machine may be ahead of the slowest: kLeadSteps, plus those that it takes
// while messages travel. After an average it is 0, because one machine may then evaluate for a long
// time, and the others should wait for it as under torchrun.
uint64_t StepBarrier::Lead() const {
  if (is_strict_) return 0;
  const absl::Duration step = std::max(absl::Microseconds(step_us_), kJudgedStepMin);
  return kLeadSteps + 2 * sender_.delay() / step;
}

// How many steps beyond the others a late machine begins. It is idle until then, so long steps get
// less than the whole lead. Their barriers are announced one by one meanwhile.
uint64_t StepBarrier::JoinLead() const {
  const absl::Duration step = std::max(absl::Microseconds(step_us_), kJudgedStepMin);
  return std::min<uint64_t>(Lead(), 2 + (kJoinNotice + 2 * sender_.delay()) / step);
}

// Whether this machine must wait for `other` at its barrier. A machine with fewer batches in an
// epoch is not behind if it already waits in the script's next collective. Its step counts as well
// as its barrier, because it may omit a barrier while its script has perturbed the weights.
bool StepBarrier::MustWaitFor(const RemoteMember& other) const {
  const auto is_next_collective = [this](const Wait& wait) {
    return wait.key.purpose == Purpose::kScript && wait.key.count >= own_.position.count;
  };
  const uint64_t their_progress = std::max(other.position().reached_barrier, other.position().step);
  return their_progress + Lead() < own_.position.reached_barrier &&
         std::ranges::none_of(other.status.waits, is_next_collective);
}

// Announces this machine's barrier at once if another waits for it or has yet to choose its first
// one, and otherwise every few steps.
void StepBarrier::AnnounceProgress() {
  const uint64_t barrier = own_.position.reached_barrier;
  const bool is_urgent = std::ranges::any_of(membership_.ranked(), [&](const auto& each) {
    const uint64_t awaited = each.second->status.awaited_barrier;
    const bool is_late = each.second->position().first_barrier == kNone;
    return (reported_barrier_ < awaited && awaited <= barrier) ||
           (is_late && reported_barrier_ < barrier && JoinLead() < Lead());
  });
  if (!is_urgent && barrier < reported_barrier_ + kLeadSteps / 2) return;
  reported_barrier_ = barrier;
  sender_.Announce(is_urgent);
}

void StepBarrier::AnnounceWait() {
  const uint64_t barrier = own_.position.reached_barrier - Lead();
  if (std::exchange(own_.awaited_barrier, barrier) != barrier) sender_.Announce(/*is_urgent=*/true);
}

void StepBarrier::Pass() {
  own_.position.passed_barrier = own_.position.reached_barrier;
  is_strict_ = false;
}

// A late machine begins beyond the furthest of the others, because their statuses may be
// old. It has not trained yet, so it takes their step time.
void StepBarrier::StartAheadOfOthers() {
  MemberPosition& position = own_.position;
  for (const auto& [node_rank, other] : membership_.ranked()) {
    position.reached_barrier =
        std::max(position.reached_barrier, other->position().reached_barrier);
    step_us_ = std::max(step_us_, other->status.step_us);
  }
  is_strict_ = false;
  position.reached_barrier += JoinLead();
  position.first_barrier = position.reached_barrier;
}

}  // namespace weightmesh::collective
