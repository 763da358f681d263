// Resolves two training runs that were started separately under the same name. That is usual after
// daemons have restarted, because each trainer then starts the run again. `run` is this daemon's,
// and `state` is the other one, as the daemon `from` reports it.
//
// The run with fewer *holders* (replicas that train with its weights) *yields*. Its daemons cut off
// their trainers, which then join the other run, and forget it. Whose weights win is decided at
// that join.
#include "daemon/core/admission/split_brain.h"

#include <algorithm>
#include <string>

#include "absl/strings/str_cat.h"

namespace weightmesh {

// A run's *origin* identifies its start, and is 0 if that is unknown or it counts no steps. The
// digests are equal if the model and the settings are compatible.
bool IsSplitBrain(const Run& run, const RunState& state) {
  if (run.origin() == 0 || state.origin == 0 || run.origin() == state.origin) return false;
  return FoundingDigest(AsJoinerOf(run.founding(), state.founding)) == run.digest();
}

// Whether `run` should give way. Neither does if the two look like different jobs, and the user is
// warned instead. Of equally large runs, that with the higher origin yields.
bool SplitBrain::Yields(Run* run, const NodeInfo& from, const RunState& state) {
  const uint32_t holders = context_->LeadOf(*run).holders;
  if (holders == 0) return true;
  const bool has_name_collision =
      std::any_of(state.replicas.begin(), state.replicas.end(), [&](const ReplicaInfo& info) {
        const Member* known = run->Find(info.replica_id);
        return IsLive(info.state) && known != nullptr && known->node != from.node_id &&
               context_->IsReachable(*known);
      });
  const RunConfig& config = run->config();
  const bool are_two_jobs = config.replicas_max != 0 &&
                            holders + state.holders > config.replicas_max &&
                            std::min(holders, state.holders) >= config.replicas_min;
  if (has_name_collision || are_two_jobs) {
    namesakes_->Warn(run, from, state,
                     are_two_jobs ? "together they have more replicas than replicas_max allows"
                                  : "it has replicas of the same names");
    return false;
  }
  return holders != state.holders ? holders < state.holders : run->origin() > state.origin;
}

// Returns true once `run` has yielded, and can be forgotten.
bool SplitBrain::Resolve(Run* run, const NodeInfo& from, const RunState& state) {
  // Yield only to a daemon that has a holder itself, and so knows that the other run lives.
  const bool hosts_holder = std::any_of(
      state.replicas.begin(), state.replicas.end(),
      [](const ReplicaInfo& info) { return TakesPart(info.state) && info.record.lineage != 0; });
  if (!hosts_holder || state.holders == 0) return false;
  if (!run->yielded_at.has_value()) {
    if (!Yields(run, from, state)) return false;
    run->yielded_at = context_->now();
    const std::string reason =
        absl::StrCat("run ", run->run_id(), " was also started through ", from.control_address,
                     ": the replicas here go over to it, and the most trained weights win");
    for (auto& [attach, replica] : *replicas_) {
      if (&replica->run() != run) continue;
      if (replica->started()) {
        replica->CutOff(reason);
      } else if (!replica->gone()) {
        context_->Emit(CutOff{attach, reason});
      }
    }
  }
  // The run stays until its trainers' shared memory is freed. Another report brings the next check.
  if (!replicas_->HasArenaOf(*run)) return true;
  context_->mesh().SyncAgain(from.node_id);
  return false;
}

// Whether the other daemons still train in the run that has yielded here. Both sides have then
// yielded at the same time.
bool SplitBrain::HasYieldedInVain(const Run& run, const RunState& state) const {
  return run.yielded_at.has_value() && context_->now() >= *run.yielded_at + kNewsTime &&
         state.origin == run.origin() && state.holders > 0 && !replicas_->HasArenaOf(run);
}

}  // namespace weightmesh
