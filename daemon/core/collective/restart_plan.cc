// Works out whether the present machines of a `weightmesh run --ddp` job could restart as a new
// *world* (one generation of the job), and which of them would get node rank 0. That matters
// because scripts keep their checkpoints on the machine of rank 0.
//
// A machine with a node rank is a *holder*, and one that waits for a rank is a *candidate*. A
// position's *sizes* are `machines` (--nnodes) and `ranks` (--nproc-per-node).
#include "daemon/core/collective/restart_plan.h"

#include <algorithm>
#include <set>
#include <tuple>

#include "daemon/core/collective/member_queries.h"

namespace weightmesh::collective {
namespace {

// A sort key, of which the lowest gets rank 0: a machine that asks for it, or else the one with the
// newest checkpoint.
auto OrderForRank0(const MemberStatus& status) {
  const uint64_t requested_rank = RequestedRankOf(status);
  const uint64_t newest_first = requested_rank == 0 ? 0 : kNone - status.saved_step;
  return std::tuple(requested_rank, newest_first, status.position.id);
}

}  // namespace

// The node rank that a machine holds, or that the user has asked for. A *volunteer* has only
// offered to take rank 0, so it has asked for none.
uint64_t RequestedRankOf(const MemberStatus& status) {
  return status.volunteers ? kNone : status.position.node_rank;
}

// Works out what a restart would make of the present machines that fit the sizes of `host`.
// `new_rank_0` is the candidate that would become rank 0, and null if the present holder keeps it.
// `missing` counts the ranks without a machine, and `saved_step` is the holders' newest checkpoint.
NextWorld PlanNextWorld(const MemberStatus& own, const RemoteMembers& others,
                        const MemberPosition& host) {
  NextWorld next;
  std::set<uint64_t> requested_ranks;
  uint64_t without_request = 0;
  const auto add = [&](const MemberStatus& status) {
    if (!SizesMatch(status.position, host)) return;
    const uint64_t requested_rank = RequestedRankOf(status);
    if (requested_rank == kNone) {
      ++without_request;
    } else {
      requested_ranks.insert(requested_rank);
    }
    if (status.position.has_rank()) {
      next.is_rank_0_held |= requested_rank == 0;
      next.saved_step = std::max(next.saved_step, status.saved_step);
    } else if ((requested_rank == 0 || requested_rank == kNone) &&
               (next.new_rank_0 == nullptr ||
                OrderForRank0(status) < OrderForRank0(*next.new_rank_0))) {
      next.new_rank_0 = &status;
    }
  };
  add(own);
  for (const auto& [id, other] : others.all()) {
    if (other.is_present()) add(other.status);
  }
  // A present holder of rank 0 yields only to a machine whose user has asked for that rank.
  if (next.is_rank_0_held && next.new_rank_0 != nullptr && RequestedRankOf(*next.new_rank_0) != 0)
    next.new_rank_0 = nullptr;
  next.missing = host.machines - std::min(host.machines, requested_ranks.size() + without_request);
  return next;
}

// Finds the machine whose sizes the next world takes: a holder, or else a candidate that asks for a
// rank. Between two worlds, the former holders are such candidates.
const MemberPosition* FindHost(const MemberStatus& own, const RemoteMembers& others) {
  const MemberPosition* host = nullptr;
  for (const auto& [id, other] : others.all()) {
    const MemberPosition& theirs = other.position();
    if (!other.is_present() || !SizesMatch(own.position, theirs)) continue;
    if (theirs.has_rank()) return &theirs;
    if (RequestedRankOf(other.status) != kNone && theirs.ranks != 0) host = &theirs;
  }
  return host;
}

// Whether all machines may leave this world now, to enter a new one. All holders must be known and
// able to leave, and the restart must give a full world. If rank 0 moves to another machine, that
// one must already ask for it, and needs a checkpoint, or the progress would be lost.
bool MayRestart(const MemberStatus& own, const RemoteMembers& others) {
  const auto can_leave = [&own](const MemberStatus& status) {
    return !status.hangs && !status.has_finished &&
           status.position.generation == own.position.generation;
  };
  if (own.loop != Loop::kRestartable || !can_leave(own) || HasLoop(others, Loop::kPlain) ||
      !others.expected().empty() ||
      !std::ranges::all_of(RankHolders(others), can_leave, &RemoteMember::status)) {
    return false;
  }
  const NextWorld next = PlanNextWorld(own, others, own.position);
  if (next.missing != 0) return false;
  if (next.new_rank_0 == nullptr) return true;
  const bool keeps_progress = next.new_rank_0->saved_step > 0 || own.saved_step == 0;
  return next.new_rank_0->position.node_rank == 0 && keeps_progress;
}

}  // namespace weightmesh::collective
