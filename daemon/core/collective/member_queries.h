// Questions about the machines (*members*) of a `weightmesh run --ddp` job, answered from the
// statuses that they have sent. All are pure functions.
#pragma once

#include <algorithm>
#include <set>
#include <string>
#include <vector>

#include "absl/strings/str_cat.h"
#include "daemon/core/collective/remote_members.h"

namespace weightmesh::collective {

// Whether the machine's script will go on to take steps.
inline bool Trains(const MemberStatus& status) {
  return !status.has_finished && !status.hangs && status.lost_rank == kNone;
}

// Whether the machine's script is in a loop that the loss of another machine ends.
inline bool NeedsAllMachines(const MemberStatus& status) {
  return status.loop != Loop::kNotBegun && !status.keeps_going && !status.deals;
}

// Whether that machine's script is exiting, and may still do so with an error.
inline bool IsExiting(const MemberStatus& status) {
  return status.has_finished && !status.has_succeeded && !status.hangs && status.lost_rank == kNone;
}

// The machine's name and process ranks, for messages to the user.
inline std::string NameOf(const MemberStatus& status) {
  const uint64_t first = status.first_rank;
  if (status.ranks == 0) return status.name;
  if (status.ranks == 1) return absl::StrCat(status.name, " (rank ", first, ")");
  return absl::StrCat(status.name, " (ranks ", first, " to ", first + status.ranks - 1, ")");
}

// Whether both allow the same number of machines, so that they can be of one job.
inline bool SizesMatch(const MemberPosition& one, const MemberPosition& another) {
  return one.machines_max == another.machines_max;
}

// The present machines that have a node rank, in any generation of the job.
inline std::vector<const RemoteMember*> RankHolders(const RemoteMembers& others) {
  std::vector<const RemoteMember*> found;
  for (const auto& [id, other] : others.all()) {
    if (other.is_present() && other.position().has_rank() && !others.IsDropped(other))
      found.push_back(&other);
  }
  return found;
}

// Whether another machine is training in a loop of that kind.
inline bool HasLoop(const RemoteMembers& others, Loop loop) {
  return std::ranges::any_of(RankHolders(others), [loop](const RemoteMember* other) {
    return other->status.loop == loop && !other->status.has_finished;
  });
}

// The node ranks that train at the step of `own`, in ascending order. They include `own` itself,
// and the ranks that have not been heard from yet.
inline std::vector<uint32_t> TrainingRanks(const MemberPosition& own, const RemoteMembers& others) {
  std::set<uint32_t> training = others.expected();
  if (own.has_rank()) training.insert(own.node_rank);
  for (const auto& [id, other] : others.all()) {
    const MemberPosition& theirs = other.position();
    if (!theirs.has_rank() || theirs.generation != own.generation || others.IsDropped(other))
      continue;
    // A finished machine counts up to its last step. One that has ended for another's loss counts,
    // too, so that all survivors agree on which of them saves the model.
    const bool is_alive =
        other.is_present() || (other.status.lost_rank != kNone && !other.status.deals);
    const bool is_there =
        other.status.has_finished ? theirs.step >= own.step : is_alive && !other.status.hangs;
    const bool has_begun = theirs.first_barrier <= std::max(own.passed_barrier, own.first_barrier);
    if (is_there && has_begun) training.insert(theirs.node_rank);
  }
  return {training.begin(), training.end()};
}

}  // namespace weightmesh::collective
