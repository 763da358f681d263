// When a run is over, and what is forgotten with it.
#include "daemon/core/admission/ended_runs.h"

#include <algorithm>
#include <vector>

namespace weightmesh {
namespace {

// How long operators can still read the statistics of an ended run.
constexpr absl::Duration kEndedRunKept = absl::Minutes(10);
// A transfer has none that matter.
constexpr absl::Duration kEndedTransferKept = absl::Seconds(2);

}  // namespace

bool EndedRuns::IsOver(const Run& run) const {
  return run.started() && !replicas_->HasArenaOf(run) && !context_->HasReachableMember(run);
}

bool EndedRuns::EndIsAgreed(const Run& run) const {
  return std::all_of(run.members().begin(), run.members().end(), [&](const auto& entry) {
    const Member& member = entry.second;
    const Peer* peer = context_->mesh().Find(member.node);
    const bool answers = peer != nullptr && !peer->silent() && peer->info.session == member.session;
    if (!answers) return true;
    const auto report = run.reports().find(member.node);
    return report != run.reports().end() && report->second.ended;
  });
}

void EndedRuns::Forget(const std::string& run_id) {
  replicas_->RemoveAll(*runs_->Find(run_id));
  runs_->Erase(run_id);
}

void EndedRuns::ForgetOld() { ForgetEndedFor(kEndedRunKept); }

void EndedRuns::ForgetEndedFor(absl::Duration time) {
  std::vector<std::string> forgotten;
  for (auto& [run_id, run] : *runs_) {
    if (replicas_->HasArenaOf(*run) || context_->HasReachableMember(*run)) {
      run->ended_at.reset();
      continue;
    }
    if (!run->ended_at.has_value()) run->ended_at = context_->now();
    const absl::Duration kept =
        run->config().is_transfer ? std::min(time, kEndedTransferKept) : time;
    if (context_->now() - *run->ended_at >= kept) forgotten.push_back(run_id);
  }
  for (const std::string& run_id : forgotten) Forget(run_id);
}

void EndedRuns::MakeRoom(uint32_t runs_max, bool even_live) {
  if (runs_->size() >= runs_max) ForgetEndedFor(absl::ZeroDuration());
  if (runs_->size() >= runs_max && even_live) ForgetForeignRun();
}

void EndedRuns::ForgetForeignRun() {
  for (const auto& [run_id, run] : *runs_) {
    if (!replicas_->HasReplicaOf(*run)) return Forget(run_id);
  }
}

}  // namespace weightmesh
