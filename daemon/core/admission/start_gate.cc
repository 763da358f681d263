// Waiting for links, and starting replicas.
#include "daemon/core/admission/start_gate.h"

#include <algorithm>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

// A daemon that has met one member of the mesh has learnt of all others within this time.
constexpr absl::Duration kLearnsOfAllWithin = absl::Seconds(1);

// Whether this daemon has come after the start of `run`, and has heard from all others since then.
// Founders that none of them has claimed have died before.
bool HasHeardAll(const NodeContext& context, const Run& run) {
  const absl::Duration known_for = context.now() - run.started_at;
  return known_for >= kLearnsOfAllWithin &&
         run.Age(context.now()) >= known_for + kLearnsOfAllWithin &&
         std::ranges::all_of(context.mesh().peers(), [](const auto& entry) {
           return entry.second.silent() || entry.second.Answers();
         });
}

}  // namespace

void StartGate::StartWhenLinked(Run* run) {
  run->awaits_links_until =
      context_->now() + std::max(kLinkWait, context_->mesh().LongestCallTimeout());
  TryStartReplicas(run);
}

// Also asks for the links that are missing. A daemon without a replica of the run needs none, but
// it waits for the members that no daemon has claimed yet.
bool StartGate::HasAllLinks(const Run& run) {
  const bool needs_links = replicas_->HasArenaOf(run);
  bool has_all = true;
  for (uint32_t number = 0; number < run.roster_size(); ++number) {
    const Member& member = run.MemberAt(number);
    if (member.node == context_->self().node_id || !IsLive(member.info.state)) continue;
    const Peer* peer = context_->mesh().Find(member.node);
    const bool is_redirected_around = member.host_gone || (peer != nullptr && peer->silent());
    if (is_redirected_around) continue;
    if (member.node.IsZero()) {
      has_all = has_all && HasHeardAll(*context_, run);
    } else if (needs_links) {
      context_->mesh().Connect(member.node);
      has_all &= context_->mesh().IsLinked(member.node);
    }
  }
  return has_all;
}

void StartGate::TryStartReplicas(Run* run) {
  if (!run->awaits_links_until.has_value()) return;
  const bool has_all_links = HasAllLinks(*run);
  if (!has_all_links && context_->now() < *run->awaits_links_until) return;
  run->awaits_links_until.reset();
  const bool is_held = replicas_->HasArenaOf(*run);
  if (!has_all_links && is_held) {
    context_->Warn(absl::StrCat("run ", run->run_id(), " goes on without links to all members"));
  }
  // No daemon has claimed these founders, so they died before this daemon came. If one of them
  // returns, the sync of its daemon clears the mark.
  for (uint32_t number = 0; number < run->roster_size(); ++number) {
    if (run->MemberAt(number).node.IsZero()) run->MemberAt(number).host_gone = true;
  }
  run->MemberChanged();
  for (auto& [attach, replica] : *replicas_) {
    const bool waits = &replica->run() == run && !replica->started() && IsLive(replica->state());
    if (!waits || replica->gone()) continue;
    replica->Start();
    if (context_->is_draining()) replica->Drain();
  }
  if (is_held) context_->SpreadNews();
}

void StartGate::Reconnect(const Run& run) {
  if (!run.started() || !replicas_->HasArenaOf(run)) return;
  for (uint32_t number = 0; number < run.roster_size(); ++number) {
    const Member& member = run.MemberAt(number);
    const bool is_here = member.node == context_->self().node_id;
    if (!is_here && context_->IsReachable(member)) context_->mesh().Connect(member.node);
  }
}

}  // namespace weightmesh
