// Works out which world (one generation of a `weightmesh run --ddp` job) the present machines could
// form, and which of them would get node rank 0. A machine with a node rank is a *holder*, and one
// that waits for a rank is a *candidate*.
//
// Each machine *requests* the rank that it holds, has held before a restart, or was given by its
// user. A *fixed* world honours the requests. An *elastic* one has no gaps, so it keeps only their
// order. So does one that keeps its size, whose vacancies come last.
#include "daemon/core/collective/restart_plan.h"

#include <algorithm>
#include <set>
#include <tuple>
#include <vector>

#include "daemon/core/collective/loss_rules.h"
#include "daemon/core/collective/member_queries.h"

namespace weightmesh::collective {
namespace {

// A sort key, of which the lowest gets rank 0. Without a request, the newest checkpoint decides.
auto OrderForRank0(const MemberStatus& status) {
  const uint64_t requested_rank = status.position.node_rank;
  const uint64_t newest_first = requested_rank == kNone ? kNone - status.stored_step : 0;
  return std::tuple(requested_rank, newest_first, status.position.id);
}

// The machines that would enter the next world.
std::vector<const MemberStatus*> Participants(const MemberStatus& own,
                                              const RemoteMembers& others) {
  std::vector<const MemberStatus*> found = {&own};
  for (const auto& [id, other] : others.all()) {
    const MemberStatus& status = other.status;
    if (others.Answers(other) && !status.hangs && SizesMatch(status.position, own.position))
      found.push_back(&status);
  }
  return found;
}

// Only rank 0 runs all of the script, so a job that deals gives that rank to another machine.
bool MustRestartDeal(const MemberStatus& own, const RemoteMembers& others) {
  if (!Trains(own) || !others.expected().empty()) return false;
  const auto trains = [](const auto& each) { return Trains(each.second->status); };
  const uint64_t holders = 1 + std::ranges::count_if(others.ranked(), trains);
  const auto waits = [&](const auto& each) {
    const RemoteMember& other = each.second;
    return others.Answers(other) && !other.position().has_rank() &&
           SizesMatch(other.position(), own.position);
  };
  const bool is_awaited = own.loop == Loop::kRestartable && holders < own.position.machines &&
                          std::ranges::any_of(others.all(), waits);
  // A machine that has finished the same steps is no loss.
  const std::vector<uint32_t> present = TrainingRanks(own.position, others);
  const bool has_too_few = own.position.is_elastic() &&
                           std::max<uint64_t>(holders, present.size()) < own.position.machines_min;
  return (present.front() != 0 || has_too_few || is_awaited) && HasQuorum(own, others);
}

}  // namespace

NextWorld PlanNextWorld(const MemberStatus& own, const RemoteMembers& others) {
  const std::vector<const MemberStatus*> participants = Participants(own, others);
  const uint64_t machines_max = own.position.machines_max;
  NextWorld next{.present = participants.size()};
  std::set<uint64_t> requested_ranks;
  uint64_t without_request = 0;
  uint64_t in_joinable_loop = 0;
  for (const MemberStatus* each : participants) {
    const MemberPosition& position = each->position;
    if (position.node_rank == kNone) {
      ++without_request;
    } else {
      requested_ranks.insert(position.node_rank);
    }
    next.machines_min = std::max(next.machines_min, position.machines_min);
    next.needed = std::max(next.needed, position.machines_needed);
    in_joinable_loop += position.is_joinable;
    next.keeps_size |= position.keeps_size != 0;
    next.is_restart |= position.has_rank() || position.last_generation != 0;
    next.saved_step = std::max(next.saved_step, each->saved_step);
    next.stored_step = std::max(next.stored_step, each->stored_step);
  }
  if (next.machines_min == 0) next.machines_min = machines_max;
  const bool has_minimum = next.machines_min < machines_max;
  const bool is_elastic = has_minimum || next.keeps_size;
  next.needed = std::max(next.needed, is_elastic && !has_minimum ? 1 : next.machines_min);
  // A new machine would make the others wait for its copy of the checkpoint, so it joins later.
  next.is_joinable = in_joinable_loop != 0;
  const uint64_t wanted = next.is_joinable ? std::max(in_joinable_loop, next.needed) : kNone;
  const uint64_t founders = std::min({next.present, machines_max, wanted});
  next.machines = next.keeps_size ? machines_max : founders;
  next.vacancies = next.machines - founders;
  const uint64_t usable = is_elastic ? next.present : requested_ranks.size() + without_request;
  next.missing = next.needed - std::min(next.needed, usable);
  next.has_known_machine = !requested_ranks.empty();
  for (const MemberStatus* each : participants) {
    const uint64_t requested_rank = each->position.node_rank;
    if (!is_elastic && requested_rank != 0 && requested_rank != kNone) continue;
    if (next.rank_0 == nullptr || OrderForRank0(*each) < OrderForRank0(*next.rank_0))
      next.rank_0 = each;
  }
  return next;
}

// All holders must be known and able to leave. Some machine must have a checkpoint, or the progress
// would be lost.
bool MayRestart(const MemberStatus& own, const RemoteMembers& others) {
  if (own.deals) return MustRestartDeal(own, others);
  if (own.loop != Loop::kRestartable) return false;
  const auto can_leave = [&own](const MemberStatus& status) {
    return Trains(status) && status.position.generation == own.position.generation;
  };
  const std::vector<const RemoteMember*> holders = RankHolders(others);
  if (!can_leave(own) || HasLoop(others, Loop::kPlain) || !others.expected().empty() ||
      !std::ranges::all_of(holders, can_leave, &RemoteMember::status)) {
    return false;
  }
  const NextWorld next = PlanNextWorld(own, others);
  const bool lacks_ranks = holders.size() + 1 < own.position.machines;
  const bool is_better = next.machines > own.position.machines || (lacks_ranks && own.keeps_going);
  const bool keeps_progress = next.stored_step > 0 || next.saved_step == 0;
  return is_better && next.missing == 0 && keeps_progress &&
         (next.machines >= own.position.machines || HasQuorum(own, others));
}

}  // namespace weightmesh::collective
