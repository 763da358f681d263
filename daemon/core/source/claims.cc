// Who gets a claim, and when it ends.
#include "daemon/core/source/claims.h"

#include <algorithm>
#include <optional>
#include <utility>

namespace weightmesh {
namespace {

// Whether the replica that took part in `round` has ended. Another may have joined under its name.
bool HasEndedSince(const ReplicaInfo& info, Round round) {
  return !IsLive(info.state) || info.state == ReplicaState::kJoining || info.active_from > round;
}

}  // namespace

Claims::Claims(Run* run, StepContext* context, PublishedSnapshots* snapshots, uint32_t segments,
               bool follows_progress)
    : run_(run),
      context_(context),
      snapshots_(snapshots),
      times_(DeriveTimes(run->config(), absl::ZeroDuration())),
      segments_(segments),
      follows_progress_(follows_progress) {
  for (SlotClaims& claims : slots_) claims.sinks.reserve(size_t{run->config().peers} * segments);
}

bool Claims::Open(SlotId slot, const RoundPlan& plan, uint32_t own) {
  own_ = own;
  ignored_until_.resize(run_->roster_size(), kNoRound);
  asked_for_.resize(run_->roster_size(), kNoRound);
  SlotClaims& claims = slots_[Value(slot)];
  claims.round = plan.round;
  claims.view = plan.view;
  claims.expires_at = EndOfNewClaim();
  claims.open = 0;
  claims.sinks.resize(plan.partners.size());
  for (uint32_t row = 0; row < claims.sinks.size(); ++row) {
    claims.sinks[row] = FindClaimant(claims, row, plan.partners[row].sink);
    claims.open += claims.sinks[row] != kNobody;
  }
  if (claims.open == 0) return false;
  next_deadline_ = std::min(next_deadline_, context_->now() + times_.probe_timeout);
  return true;
}

absl::Time Claims::EndOfNewClaim() const {
  return context_->now() + times_.claim_time + context_->Slack(*run_);
}

// Who gets the claim: `sink`, or if it is dead or idle, the replica that is redirected here in its
// place. A sink that has left after it published the round was read first, so nobody is redirected.
uint32_t Claims::FindClaimant(const SlotClaims& claims, uint32_t row, uint32_t sink) const {
  for (uint32_t hops = 0; hops < claims.view->size() && sink != own_; ++hops) {
    const Member& member = run_->MemberAt(sink);
    if (member.info.global_part.is_left_out != 0) return kNobody;  // nobody waits for it
    if (!HasEndedSince(member.info, claims.round) && !IsIdleIn(member.info, claims.round) &&
        !AreParted(member.info, run_->MemberAt(own_).info)) {
      return context_->HasPath(member) && !IsIgnored(sink) ? sink : kNobody;
    }
    const bool has_left = member.info.state == ReplicaState::kLeft;
    if (has_left && member.info.published_round >= claims.round) return kNobody;
    sink = run_->PartnersOf(*claims.view, claims.round, SegmentId{row % segments_}, sink,
                            row / segments_)
               .sink;
  }
  return kNobody;
}

// A sink that waits for the tree pulls nothing.
bool Claims::IsIgnored(uint32_t sink) const {
  const ReplicaInfo& info = run_->MemberAt(sink).info;
  return info.published_round < ignored_until_[sink] || AwaitsTree(info);
}

void Claims::Ignore(uint32_t sink) {
  ignored_until_.resize(run_->roster_size(), kNoRound);
  ignored_until_[sink] = Next(run_->MemberAt(sink).info.published_round);
}

// A sink leaves claims behind if it had another view of a round, and so other sources.
void Claims::SinkAsked(uint32_t sink, Round round) {
  if (sink >= ignored_until_.size()) return;
  ignored_until_[sink] = kNoRound;
  if (std::exchange(asked_for_[sink], round) == round) return;
  for (uint32_t slot = 0; slot < slots_.size(); ++slot) {
    const SlotClaims& claims = slots_[slot];
    if (claims.round >= round) continue;
    for (uint32_t row = 0; claims.open > 0 && row < claims.sinks.size(); ++row) {
      if (claims.sinks[row] == sink) End(slot, row);
    }
  }
}

// A reader without a claim was redirected here in the place of a sink. Among several sinks, that
// can only be told of one that is out of reach.
void Claims::SegmentRead(SlotId slot, SegmentId segment, uint32_t reader) {
  if (follows_progress_) slots_[Value(slot)].expires_at = EndOfNewClaim();
  const std::vector<uint32_t>& sinks = slots_[Value(slot)].sinks;
  std::optional<uint32_t> replaced;
  for (uint32_t row = Value(segment); row < sinks.size(); row += segments_) {
    if (sinks[row] == reader) return End(Value(slot), row);
    if (sinks[row] == kNobody) continue;
    if (sinks.size() == segments_ || !context_->HasPath(run_->MemberAt(sinks[row]))) replaced = row;
  }
  if (replaced.has_value()) End(Value(slot), *replaced);
}

void Claims::End(uint32_t slot, uint32_t row) {
  SlotClaims& claims = slots_[slot];
  if (claims.open == 0 || claims.sinks[row] == kNobody) return;
  claims.sinks[row] = kNobody;
  if (--claims.open == 0) snapshots_->ClaimsEnded(SlotId{slot});
}

void Claims::EndAll() {
  for (uint32_t slot = 0; slot < slots_.size(); ++slot) {
    for (uint32_t row = 0; slots_[slot].open > 0; ++row) End(slot, row);
  }
}

void Claims::Tick(Round pulled_round) {
  for (uint32_t slot = 0; slot < slots_.size(); ++slot) {
    SlotClaims& claims = slots_[slot];
    if (claims.open == 0) continue;
    const bool is_in_use = claims.round == pulled_round || snapshots_->IsRead(SlotId{slot});
    if (follows_progress_ && is_in_use && context_->now() >= claims.expires_at) {
      claims.expires_at = context_->now() + times_.probe_timeout;
    }
    if (context_->now() >= claims.expires_at) {
      Expire(slot);
    } else {
      CheckSinks(slot);
    }
  }
  // A sink that has just let a claim expire loses its claims to other rounds, too.
  for (uint32_t slot = 0; slot < slots_.size(); ++slot) {
    for (uint32_t row = 0; slots_[slot].open > 0 && row < slots_[slot].sinks.size(); ++row) {
      const uint32_t sink = slots_[slot].sinks[row];
      if (sink != kNobody && IsIgnored(sink)) End(slot, row);
    }
  }
  ScheduleTick();
}

void Claims::Expire(uint32_t slot) {
  for (uint32_t row = 0; slots_[slot].open > 0; ++row) {
    const uint32_t sink = slots_[slot].sinks[row];
    if (sink != kNobody) ignored_until_[sink] = Next(slots_[slot].round);
    End(slot, row);
  }
}

// Passes on the claims of sinks that died, and asks silent ones for a sign of life.
void Claims::CheckSinks(uint32_t slot) {
  SlotClaims& claims = slots_[slot];
  for (uint32_t row = 0; claims.open > 0 && row < claims.sinks.size(); ++row) {
    if (claims.sinks[row] == kNobody) continue;
    const Member& sink = run_->MemberAt(claims.sinks[row]);
    if (!context_->HasPath(sink) || HasEndedSince(sink.info, claims.round)) {
      const uint32_t reader = FindClaimant(claims, row, claims.sinks[row]);
      if (reader == kNobody) {
        End(slot, row);
      } else {
        claims.sinks[row] = reader;
      }
    } else if (context_->now() - context_->HeardFrom(sink.node) >= times_.probe_timeout) {
      context_->AskForLife(sink.node, times_.probe_timeout);
    }
  }
}

void Claims::ScheduleTick() {
  next_deadline_ = absl::InfiniteFuture();
  for (const SlotClaims& claims : slots_) {
    if (claims.open == 0) continue;
    next_deadline_ =
        std::min({next_deadline_, claims.expires_at, context_->now() + times_.probe_timeout});
  }
}

void Claims::AddNames(std::set<std::string>* names) const {
  for (const SlotClaims& claims : slots_) {
    for (uint32_t row = 0; claims.open > 0 && row < claims.sinks.size(); ++row) {
      const uint32_t sink = claims.sinks[row];
      if (sink != kNobody) names->insert(run_->MemberAt(sink).info.name);
    }
  }
}

}  // namespace weightmesh
