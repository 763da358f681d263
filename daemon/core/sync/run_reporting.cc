// A sync's rows about runs, and what they may leave out.
#include "daemon/core/sync/run_reporting.h"

#include <algorithm>

#include "absl/strings/string_view.h"

namespace weightmesh {
namespace {

// How long after the start of a run its founders are told without being asked for.
constexpr absl::Duration kStartIsNews = absl::Seconds(5);

// Returns null when there is no message, or it says nothing about that run.
const RunState* FindRun(const SyncMessage* message, absl::string_view run_id) {
  if (message == nullptr) return nullptr;
  const auto found = std::find_if(message->runs.begin(), message->runs.end(),
                                  [run_id](const RunState& run) { return run.run_id == run_id; });
  return found == message->runs.end() ? nullptr : &*found;
}

}  // namespace

std::vector<RunState> RunReporting::Report(const SyncMessage* asked) const {
  std::vector<RunState> states;
  for (const auto& [run_id, run] : runs_) {
    states.push_back(ReportRun(*run, FindRun(asked, run_id), /*is_answer=*/asked != nullptr));
  }
  return states;
}

RunState RunReporting::ReportRun(const Run& run, const RunState* theirs, bool is_answer) const {
  RunState state;
  state.run_id = run.run_id();
  state.founding = run.founding();
  state.started = run.started();
  state.ended = ended_runs_.IsOver(run);
  state.newest_round = run.newest_round();
  state.round_time = run.measured_round_time();
  state.age = run.Age(context_.now());
  state.replicas = LocalReplicasOf(run);
  if (!run.started()) {
    state.crowded = context_.now() < run.tells_too_many_until;
    state.waiting_digest = ViewDigest(context_.ReachableWaiting(run));
    return state;
  }
  state.origin = run.origin();
  if (run.origin() != 0 && !run.yielded_at.has_value())
    state.holders = context_.LeadOf(run).holders;
  state.founders_digest = run.founders().digest();
  state.view_digest = run.view().digest();
  if (TellsFounders(run, theirs, is_answer)) {
    for (uint32_t rank = 0; rank < run.founders().size(); ++rank) {
      state.founders.push_back(run.founders().replica(rank));
    }
  }
  // Members that are gone may be the reason why the other side has another view.
  const bool has_other_view =
      theirs != nullptr && theirs->started && theirs->view_digest != run.view().digest();
  if (run.KeepsTheDead() && has_other_view) state.gone = GoneMembersOf(run);
  return state;
}

std::vector<ReplicaInfo> RunReporting::LocalReplicasOf(const Run& run) const {
  std::vector<ReplicaInfo> infos;
  for (const auto& [attach, replica] : replicas_) {
    if (&replica->run() != &run || !replicas_.IsNewestLife(*replica)) continue;
    const auto member = run.members().find(replica->replica());
    if (member == run.members().end()) continue;
    if (!run.started() && replica->gone()) continue;
    infos.push_back(member->second.info);
    infos.back().published_round = replica->published_round();
    infos.back().mixed_round = replica->mixed_round();
    if (!IsLive(infos.back().state)) infos.back().scalars.clear();
  }
  return infos;
}

// An answer tells the founders unless the other side has shown that it knows them. Any other
// message tells them only while the start is news; a daemon that has missed that asks (RunMerging).
bool RunReporting::TellsFounders(const Run& run, const RunState* theirs, bool is_answer) const {
  if (!is_answer) return context_.now() < run.started_at + kStartIsNews;
  return theirs == nullptr || !theirs->started || theirs->origin != run.origin() ||
         theirs->founders_digest != run.founders().digest();
}

// The members whose own daemons no longer report them, as far as they matter to the views of a
// daemon that came later. It knows founders that no daemon ever claimed from the list of founders.
std::vector<ReplicaInfo> RunReporting::GoneMembersOf(const Run& run) const {
  std::vector<ReplicaInfo> gone;
  for (const auto& [replica, member] : run.members()) {
    const bool was_claimed = !member.info.name.empty();
    const bool had_rounds = member.info.state != ReplicaState::kJoining;
    if (!was_claimed || !had_rounds || context_.SpeaksForItself(member)) continue;
    gone.push_back(member.info);
    gone.back().scalars.clear();
    if (IsLive(member.info.state)) gone.back().state = ReplicaState::kDead;
  }
  return gone;
}

}  // namespace weightmesh
