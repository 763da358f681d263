// Whose founding record holds, and who takes part in a run.
#include "daemon/core/sync/run_merging.h"

#include <algorithm>
#include <set>
#include <utility>
#include <vector>

#include "absl/strings/str_cat.h"

namespace weightmesh {

void RunMerging::Merge(const NodeInfo& from, const RunState& state) {
  Run* run = SettleRecord(from, state);
  if (run == nullptr || namesakes_->MustStayApart(run, from, state)) return;
  const size_t waiting_before = run->started() ? 0 : run->Waiting().size();
  MergeMembers(run, from, state);
  if (run->KeepsTheDead() && IsSameRun(*run, from, state)) MergeGone(run, state);
  if (run->HasMemberOn(from.node_id)) {
    run->reports()[from.node_id] = RunReport{state.started, state.ended, state.waiting_digest,
                                             state.view_digest, state.holders};
  }
  MergeTimes(run, from, state);
  const bool lacks_founders =
      state.started && state.founders.empty() && state.founders_digest != run->founders().digest();
  if (lacks_founders && !(run->started() && IsSameRun(*run, from, state))) {
    context_->mesh().SyncAgain(from.node_id);
  }
  if (run->started()) return gate_->TryStartReplicas(run);
  if (state.crowded) return founding_->RefuseTooMany(run, /*is_told_by_others=*/true);
  if (run->Waiting().size() != waiting_before) {
    // The daemons compare their founders only if these are enough. Otherwise each of n trainers
    // would cause n² syncs.
    const bool may_start = founding_->HasEnough(*run) || run->Waiting().size() < waiting_before;
    if (may_start && replicas_->HasArenaOf(*run)) context_->TellHosts();
    founding_->TellProgress(*run);
  }
  if (!state.started) return founding_->TryStart(run);
  if (state.founders.empty()) return;
  founding_->RefuseLate(*run, state.age);
  founding_->Start(run, state.founders, state.origin);
  // The start forgets replicas that have joined, but they may be the only holders.
  if (state.origin != 0) MergeMembers(run, from, state);
}

// --- the founding record ---

// Returns the run that `state` reports, if its founding record is ours, or wins over ours. Returns
// null otherwise.
Run* RunMerging::SettleRecord(const NodeInfo& from, const RunState& state) {
  Run* run = runs_->Find(state.run_id);
  const bool has_live =
      std::any_of(state.replicas.begin(), state.replicas.end(),
                  [](const ReplicaInfo& replica) { return IsLive(replica.state); });
  if (run != nullptr && split_brain_->HasYieldedInVain(*run, state)) {
    ended_runs_->Forget(state.run_id);
    run = nullptr;
  }
  // The run_id is used again: either the report or this node speaks of the earlier run.
  if (run != nullptr && !IsSameRun(*run, from, state)) {
    if (state.ended) return nullptr;
    const bool is_split_brain = IsSplitBrain(*run, state);
    if ((has_live && ended_runs_->IsOver(*run)) ||
        (is_split_brain && split_brain_->Resolve(run, from, state))) {
      ended_runs_->Forget(state.run_id);
      run = nullptr;
    } else if (is_split_brain) {
      return nullptr;
    }
  }
  const Digest digest = FoundingDigest(state.founding);
  if (run != nullptr && run->digest() == digest) return run;
  if (!has_live) return nullptr;
  if (run != nullptr) {
    const bool ours_wins = founding_->WinsOver(*run, from.node_id, state);
    if (ours_wins && run->started() && state.started) {
      namesakes_->Warn(run, from, state, DescribeDifference(run->founding(), state.founding));
    }
    if (ours_wins) return nullptr;
    founding_->RefuseLosers(*run, from, state);
    runs_->Erase(state.run_id);
  }
  ended_runs_->MakeRoom(runs_max_, /*even_live=*/false);
  return runs_->size() >= runs_max_ ? nullptr : runs_->Add(state.run_id, state.founding);
}

// --- rounds and times ---

void RunMerging::MergeTimes(Run* run, const NodeInfo& from, const RunState& state) {
  if (state.round_time > absl::ZeroDuration()) run->LearnRoundTime(state.round_time);
  // A daemon that hosts no replica of this run may report an earlier run of the same name, and so
  // may one whose run was founded apart. The age of such a run says nothing about this daemon's
  // clock.
  const bool is_its_age = !run->started() || (run->HasMemberOn(from.node_id) &&
                                              run->founders().digest() == state.founders_digest);
  if (state.started && is_its_age) MergeAge(run, state);
  if (state.newest_round > run->newest_round() &&
      run->Observe(context_->now(), state.newest_round)) {
    replicas_->TellNewestRound(*run);
  }
}

void RunMerging::MergeAge(Run* run, const RunState& state) {
  const bool is_known = run->started();
  const absl::Duration missed = run->LearnAge(context_->now(), state.age);
  if (is_known) context_->StoodStill(missed);
}

// --- members ---

// Only the daemon of a replica says what the replica is. Where more replicas come than
// replicas_min, some may start while others, of which they have not heard, start as well. These are
// one run from the moment that they hear of each other, like two halves of a mesh that was parted.
void RunMerging::MergeMembers(Run* run, const NodeInfo& from, const RunState& state) {
  const std::set<ReplicaId> founders(state.founders.begin(), state.founders.end());
  for (const ReplicaInfo& info : state.replicas) {
    MergeMember(run, from, state, info, founders.contains(info.replica_id));
  }
  RemoveMissing(run, from, state);
}

void RunMerging::MergeMember(Run* run, const NodeInfo& from, const RunState& state,
                             const ReplicaInfo& info, bool is_founder) {
  const Member* known = run->Find(info.replica_id);
  if (!run->started() && !state.started && info.state != ReplicaState::kWaiting) {
    // The replica has left `from` before the start. Another one may wait under its name here, or on
    // a third daemon.
    if (known != nullptr && known->node == from.node_id) run->Erase(info.replica_id);
    return;
  }
  const bool joined = info.state == ReplicaState::kJoining || info.active_from != kNoRound;
  const bool founded_apart = state.started && TakesPart(info.state) && is_founder;
  if (known == nullptr) {
    const bool is_member = !run->started() || joined || founded_apart;
    if (!is_member || run->members().size() >= kReplicasPerRunMax) return;
  } else if (IsClaimedByAnother(*run, *known, from, joined, IsLive(info.state))) {
    if (!ResolveNameClash(run, from, state, info)) return;
  }
  Member member{info, from.node_id, from.session, state.started};
  if (run->started() && known != nullptr && known->session == from.session) {
    // The report is about an earlier trainer of that name.
    if (info.life < known->info.life) return;
    // One trainer's replica does not come back after its end.
    const bool has_ended = info.life == known->info.life && !IsLive(known->info.state);
    if (has_ended) member.info.state = known->info.state;
    if (TakesPart(known->info.state) && info.state != known->info.state) LogEnd(*run, from, info);
    member.host_gone = known->host_gone;
    member.gone_at = known->gone_at;
    // A frame may have overtaken the report.
    if (info.life == known->info.life && known->info.record.round > info.record.round) {
      member.info.record = known->info.record;
    }
  }
  run->Put(member);
}

// Its own daemon warns. The events of any daemon should tell the whole story.
void RunMerging::LogEnd(const Run& run, const NodeInfo& from, const ReplicaInfo& info) {
  if (info.state != ReplicaState::kDraining && info.state != ReplicaState::kDead) return;
  context_->Inform(absl::StrCat(
      "replica ", info.name, " of run ", run.run_id(), " at ", from.control_address,
      info.state == ReplicaState::kDead ? " has lost its trainer" : " is being drained"));
}

// Whether another daemon than `from`, or this one, hosts the replica `known`. A replica that has
// left before the start of the run has given up its name. One that cannot be reached gives it to a
// replica that joins: its machine may have been replaced, and nobody reports its end.
bool RunMerging::IsClaimedByAnother(const Run& run, const Member& known, const NodeInfo& from,
                                    bool joined, bool is_live) const {
  const bool is_claimed = IsLive(known.info.state) || (run.started() && !joined);
  if (!is_claimed || known.node.IsZero() || known.node == from.node_id) return false;
  return context_->IsReachable(known) || (known.confirmed && !(joined && is_live)) ||
         known.node == context_->self().node_id;
}

// Trainers have attached under one name on two daemons at once. Before the start, the daemon with
// the lower node_id keeps the name. Returns whether that is `from`; then the trainers here are
// refused.
bool RunMerging::ResolveNameClash(Run* run, const NodeInfo& from, const RunState& state,
                                  const ReplicaInfo& info) {
  const Member& known = *run->Find(info.replica_id);
  if (run->started()) {
    const bool trains_here = known.node == context_->self().node_id &&
                             TakesPart(known.info.state) && TakesPart(info.state);
    if (trains_here) namesakes_->Warn(run, from, state, "it has replicas of the same names");
    return false;
  }
  run->founding_guard().NameRefused(context_->now(), from.node_id, info.replica_id);
  if (known.node < from.node_id) return false;
  const std::string reason =
      absl::StrCat("a live replica of run ", run->run_id(), " is already named ", info.name, " at ",
                   from.control_address, "; give every trainer its own replica_name");
  // There may be several: a replica that has left is here until its trainer's socket closes.
  std::vector<AttachId> refused;
  for (const auto& [attach, replica] : *replicas_) {
    if (replica->replica() == info.replica_id && !replica->gone()) refused.push_back(attach);
  }
  for (AttachId attach : refused) {
    founding_->Refuse({attach, attach::ReplyCode::kNameInUse, reason});
  }
  return true;
}

// `from` no longer reports some replicas that it hosted.
void RunMerging::RemoveMissing(Run* run, const NodeInfo& from, const RunState& state) {
  std::set<ReplicaId> reported(state.unread.begin(), state.unread.end());
  for (const ReplicaInfo& info : state.replicas) reported.insert(info.replica_id);
  std::vector<ReplicaId> missing;
  for (const auto& [replica, member] : run->members()) {
    if (member.node == from.node_id && !reported.contains(replica)) missing.push_back(replica);
  }
  for (ReplicaId replica : missing) {
    if (!run->started()) {
      run->Erase(replica);
    } else if (state.started && IsLive(run->Find(replica)->info.state)) {
      // A report from before the start may be old, and overtaken by newer ones.
      run->MarkDead(replica);
    }
  }
}

// Other daemons report members whose own daemons are gone: they died or left before this daemon
// came, or this daemon has missed their end. A live replica is reported by its own daemon.
void RunMerging::MergeGone(Run* run, const RunState& state) {
  for (const ReplicaInfo& info : state.gone) {
    const Member* known = run->Find(info.replica_id);
    if (known == nullptr && run->members().size() >= kReplicasPerRunMax) continue;
    if (known != nullptr && context_->SpeaksForItself(*known)) continue;
    Member member;
    member.info = info;
    member.host_gone = true;
    const bool is_new = known == nullptr || (known->node.IsZero() && IsLive(known->info.state));
    if (!is_new && known->info.active_from >= info.active_from) {
      const bool is_missed_end =
          known->info.active_from == info.active_from && known->info.left_at < info.left_at;
      if (!is_missed_end) continue;
      member = *known;
      member.info.left_at = info.left_at;
    }
    run->Put(member);
  }
}

}  // namespace weightmesh
