// The steps of a drain and their deadlines.
#include "daemon/core/admission/draining.h"

#include <algorithm>
#include <vector>

#include "absl/strings/str_cat.h"
#include "daemon/core/admission/attach_limits.h"

namespace weightmesh {
namespace {

// How long a daemon that leaves the mesh waits for the others to answer.
constexpr absl::Duration kFarewell = absl::Seconds(1);

}  // namespace

void Draining::Begin(const DrainRequested& event) {
  Drain drain;
  drain.requested_at = context_->now();
  drain.deadline = context_->now() + event.deadline;
  drain.leaves_mesh = event.leaves_mesh;
  if (event.follows_progress) drain.patience = event.deadline;
  // A daemon that is about to end still ends, and not later than it was to.
  if (drain_.has_value() && drain_->leaves_mesh && !drain_->done) {
    drain.leaves_mesh = true;
    drain.deadline = std::min(drain.deadline, drain_->deadline);
    drain.patience = std::min(drain.patience, drain_->patience);
    drain.farewell_ends = drain_->farewell_ends;
  }
  drain_ = drain;
  attaching_->RefuseAll();
  std::vector<AttachId> waiting;
  for (auto& [attach, replica] : *replicas_) {
    if (replica->gone()) continue;
    if (!replica->run().started()) waiting.push_back(attach);
    if (replica->state() != ReplicaState::kActive) continue;
    replica->Drain();
    const ReplicaInfo& info = replica->run().Find(replica->replica())->info;
    context_->Inform(absl::StrCat("replica ", info.name, " of run ", replica->run().run_id(),
                                  " leaves: it takes no part from round ", Value(info.left_at)));
  }
  for (AttachId attach : waiting) {
    founding_->Refuse({attach, attach::ReplyCode::kUnavailable, kDaemonDrains});
  }
  context_->SpreadNews();
}

void Draining::End(absl::Time begun_by) {
  if (!drain_.has_value() || drain_->leaves_mesh || drain_->requested_at > begun_by) return;
  drain_.reset();
  context_->Inform("this daemon accepts trainers again");
  context_->SpreadNews();
}

Readiness Draining::readiness() const {
  if (!drain_.has_value()) return Readiness::kOpen;
  if (drain_->leaves_mesh) return Readiness::kEnding;
  return HasReplicas() && !drain_->done ? Readiness::kDraining : Readiness::kDrained;
}

bool Draining::HasReplicas() const {
  return std::any_of(replicas_->begin(), replicas_->end(), [](const auto& entry) {
    return IsLive(entry.second->state()) && !entry.second->gone();
  });
}

void Draining::Continue(bool is_needed) {
  if (!drain_.has_value() || drain_->done) return;
  if (HasReplicas()) {
    if (context_->now() >= drain_->deadline) FollowProgress();
    if (context_->now() < drain_->deadline) return;
    EndOverdue();
  }
  if (drain_->leaves_mesh && !HasLeftMesh(is_needed)) return;
  drain_->done = true;
  context_->Emit(Drained{});
}

// This ends, because each replica has only a few rounds left.
void Draining::FollowProgress() {
  for (const auto& [attach, replica] : *replicas_) {
    if (!TakesPart(replica->state()) || replica->gone()) continue;
    drain_->deadline = std::max(drain_->deadline, replica->moved_at() + drain_->patience);
  }
}

void Draining::EndOverdue() {
  bool any = false;
  for (auto& [attach, replica] : *replicas_) {
    if (!TakesPart(replica->state()) || replica->gone()) continue;
    any = true;
    context_->Warn(absl::StrCat("replica ", replica->run().Find(replica->replica())->info.name,
                                " of run ", replica->run().run_id(),
                                " did not come to its last round in time"));
    replica->EndDrain();
  }
  if (any) context_->SpreadNews();
}

// Tells the others once. Returns true when all of them have heard, or the time for that is over.
bool Draining::HasLeftMesh(bool is_needed) {
  if (drain_->farewell_ends == absl::InfiniteFuture()) {
    drain_->stays_for_job = job_->MustStay() || is_needed;
    if (drain_->stays_for_job) return false;
    drain_->farewell_ends = context_->now() + kFarewell;
    context_->mesh().Leave();
  }
  return context_->now() >= drain_->farewell_ends || context_->mesh().leave_is_heard();
}

absl::Time Draining::next_deadline() const {
  if (!drain_.has_value() || drain_->done || drain_->stays_for_job) return absl::InfiniteFuture();
  return drain_->farewell_ends == absl::InfiniteFuture() ? drain_->deadline : drain_->farewell_ends;
}

}  // namespace weightmesh
