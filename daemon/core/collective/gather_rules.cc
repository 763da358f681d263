// Decides which all-gathers a machine of a `weightmesh run --ddp` job takes part in, and in which
// order. A gather's key has one of these purposes:
//
//   kScript     a collective of the script; `count` numbers those
//   kAverage    one machine asks all others to average their weights
//   kJoinState  a late machine asks for the others' position in the training loop
//
// Barrier n + 1 follows n training steps. A machine begins at its `first_barrier`, which for a late
// one is kNone until it is ready to train.
#include "daemon/core/collective/gather_rules.h"

#include <algorithm>

#include "daemon/core/collective/member_queries.h"

namespace weightmesh::collective {
namespace {

// A broadcast is useless without its source, so it waits this long for a source that is cut off.
// Other gathers go on without a silent machine after a few seconds.
constexpr absl::Duration kBroadcastSourceTimeout = absl::Seconds(30);

// Whether the gather `key` must be joined before `request` is answered. The script's own
// collectives never qualify, because only the script can call them. A peek asks for all other
// gathers.
bool PrecedesRequest(const Key& key, const RequestOptions& request,
                     const MemberPosition& position) {
  if (request.type == RequestType::kPeek) return key.purpose != Purpose::kScript;
  // A late machine gets the join state at the very barrier that it has named.
  if (key.purpose == Purpose::kJoinState)
    return request.type == RequestType::kBarrier && key.step == request.step;
  if (key.purpose != Purpose::kAverage) return false;
  // Of two gathers the lower key goes first on all machines, which prevents a deadlock.
  if (request.type == RequestType::kGather && request.key.purpose != Purpose::kJoinState)
    return key < request.key;
  const bool has_reached_it = key.count <= position.count && key.step <= request.step;
  return request.type == RequestType::kJoin || has_reached_it;
}

}  // namespace

// Whether this machine will never contribute to the gather of `wait`. That is so if it does not
// train, has passed that gather, or has joined after it.
bool SkipsGather(const MemberStatus& own, const Wait& wait) {
  if (!Trains(own) || own.position.first_barrier == kNone) return true;
  if (wait.key.purpose == Purpose::kScript) {
    return wait.key.count < own.position.count || wait.passed_barrier < own.position.first_barrier;
  }
  const uint64_t barrier = wait.key.step + 1;  // the one at which a late machine joins
  return wait.key.purpose == Purpose::kJoinState &&
         (barrier <= own.position.passed_barrier || barrier < own.position.first_barrier);
}

// Whether the gather must not go on without absent machines. The first gather waits for all
// founders, unless somebody has already passed it. A broadcast waits for a source that may return.
bool MustWaitForAll(const Key& key, const RequestOptions& request, const MemberPosition& position,
                    const RemoteMembers& others) {
  if (key != kFirstKey)
    return key == request.key && others.MayReturn(request.source, kBroadcastSourceTimeout);
  if (position.vacancies != 0 && others.ranked().size() + 1 >= position.founders()) return false;
  return std::ranges::none_of(others.ranked(),
                              [](const auto& each) { return each.second->position().count > 0; });
}

std::optional<Key> FindGatherToJoinFirst(const RequestOptions& request,
                                         const MemberPosition& position,
                                         const RemoteMembers& others, const AllGathers& gathers) {
  std::optional<Key> first;
  for (const auto& [node_rank, other] : others.ranked()) {
    for (const Wait& wait : other->status.waits) {
      if (PrecedesRequest(wait.key, request, position) && gathers.Owes(wait.key))
        first = std::min(first.value_or(wait.key), wait.key);
    }
  }
  return first;
}

}  // namespace weightmesh::collective
