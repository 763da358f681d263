// Decides when the loss of a machine ends a world of `weightmesh run --ddp`, and what follows. A
// *holder* is a machine with a node rank in this world.
//
// The first machine that notices a loss names it in its status (`lost_rank`), and the others adopt
// that. So all end together, and nobody is blamed for leaving afterwards.
#include "daemon/core/collective/loss_rules.h"

#include <algorithm>
#include <map>

#include "absl/strings/str_cat.h"
#include "daemon/core/collective/member_queries.h"
#include "daemon/core/collective/restart_plan.h"

namespace weightmesh::collective {
namespace {

// By node rank: the last holders of the other ranks, whether present or not.
std::map<uint64_t, const RemoteMember*> LastHolders(const MemberPosition& own,
                                                    const RemoteMembers& others) {
  std::map<uint64_t, const RemoteMember*> holders;
  for (const auto& [id, other] : others.all()) {
    const MemberPosition& theirs = other.position();
    if (theirs.generation != own.generation || theirs.node_rank == own.node_rank) continue;
    const RemoteMember*& holder = holders[theirs.node_rank];
    if (holder == nullptr || theirs.tenure > holder->position().tenure) holder = &other;
  }
  return holders;
}

// Why `other` will not do its share of the steps that `own` takes. Empty if it will.
std::string_view CauseOfLoss(const MemberPosition& own, const RemoteMember& other) {
  const MemberStatus& status = other.status;
  // A script with uneven inputs may finish before the others, but a signal is no such reason.
  if (status.has_succeeded)
    return status.was_signalled && status.position.step < own.step ? "a signal has ended its script"
                                                                   : "";
  if (status.lost_rank != kNone) return "";
  if (status.has_left) return "its script has failed or was ended";
  if (status.hangs) return "its script has kept the others waiting beyond its timeout";
  if (other.is_present()) return "";
  return other.is_daemon_gone ? "its daemon has ended" : "it does not answer";
}

Loss Describe(uint64_t node_rank, std::string_view name, std::string_view cause) {
  return {node_rank, absl::StrCat(std::string(name), " is lost, because ", std::string(cause))};
}

// A job that deals ends for a machine that is no longer present only if it may not drop that one.
std::optional<Loss> FindLossWithoutQuorum(const MemberStatus& own, const RemoteMembers& others) {
  for (const auto& [id, other] : others.all()) {
    const MemberStatus& status = other.status;
    if (status.position.generation != own.position.generation || other.is_present() ||
        status.has_left || status.has_succeeded || others.IsDropped(other)) {
      continue;
    }
    if (HasQuorum(own, others)) break;
    return Describe(status.position.node_rank, NameOf(status),
                    "it does not answer, and too few machines are left here to take over");
  }
  return std::nullopt;
}

}  // namespace

std::optional<Loss> FindLoss(const MemberStatus& own, const RemoteMembers& others) {
  if (own.deals && !own.has_finished) return FindLossWithoutQuorum(own, others);
  const bool needs_rank_0 = (own.keeps_going || own.deals) && own.has_finished;
  if (!NeedsAllMachines(own) && !needs_rank_0) return std::nullopt;
  const auto is_needed = [&](uint64_t node_rank) { return !needs_rank_0 || node_rank == 0; };
  const auto holders = LastHolders(own.position, others);
  for (const auto& [node_rank, holder] : holders) {
    const std::string_view cause = CauseOfLoss(own.position, *holder);
    if (!cause.empty() && is_needed(node_rank))
      return Describe(node_rank, NameOf(holder->status), cause);
  }
  const auto name_of = [&](uint64_t node_rank) {
    const auto found = holders.find(node_rank);
    return found == holders.end() ? absl::StrCat("node rank ", node_rank)
                                  : NameOf(found->second->status);
  };
  for (const uint32_t node_rank : others.vanished()) {
    if (is_needed(node_rank)) return Describe(node_rank, name_of(node_rank), "it does not answer");
  }
  for (const auto& [node_rank, holder] : holders) {
    const uint64_t lost = holder->status.lost_rank;
    if (own.deals && lost != 0) continue;
    if (lost == own.position.node_rank)
      return Loss{lost,
                  absl::StrCat(NameOf(holder->status), " has given up waiting for this machine")};
    if (lost != kNone)
      return Describe(lost, name_of(lost),
                      absl::StrCat(holder->status.name, " has given up on it"));
  }
  return std::nullopt;
}

bool HasQuorum(const MemberStatus& own, const RemoteMembers& others) {
  std::set<uint64_t> here = {own.position.node_rank};
  std::set<uint64_t> silent(others.vanished().begin(), others.vanished().end());
  for (const auto& [node_rank, holder] : LastHolders(own.position, others)) {
    if (others.IsDropped(*holder)) continue;
    // It may already have left for the restart.
    const bool is_restarting = holder->status.has_left && holder->status.lost_rank != kNone;
    if (is_restarting || (others.Answers(*holder) && !holder->status.hangs)) {
      here.insert(node_rank);
    } else if (!holder->status.has_left && !holder->is_daemon_gone && !others.Answers(*holder)) {
      silent.insert(node_rank);
    }
  }
  return here.size() > silent.size() ||
         (here.size() == silent.size() && *here.begin() < *silent.begin());
}

Recovery ChooseRecovery(const MemberStatus& own, const RemoteMembers& others, bool restarts) {
  if (!restarts || own.keeps_going) return Recovery::kSaveAndFail;
  // Writing the model takes long, so it is left out if the job goes on from a checkpoint at once.
  const NextWorld next = PlanNextWorld(own, others);
  return next.missing == 0 && next.stored_step > 0 ? Recovery::kRestart : Recovery::kSaveAndRestart;
}

}  // namespace weightmesh::collective
