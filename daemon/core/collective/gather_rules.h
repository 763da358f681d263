// Decides which all-gathers a machine of a `weightmesh run --ddp` job takes part in, and in which
// order. All machines follow one order, so nothing deadlocks. `request` is what this machine's
// script has last asked for. All are pure functions.
#pragma once

#include <optional>

#include "daemon/core/collective/all_gathers.h"
#include "daemon/core/collective/remote_members.h"

namespace weightmesh::collective {

// The gather of init_process_group, in which all machines wait for each other.
inline constexpr Key kFirstKey = {};

// Whether this machine will never contribute to the gather that another one waits for.
bool SkipsGather(const MemberStatus& own, const Wait& wait);

// Whether the gather must not end yet without an absent machine's value.
bool MustWaitForAll(const Key& key, const RequestOptions& request, const MemberPosition& position,
                    const RemoteMembers& others);

// The earliest gather in which others wait for this machine, and that must come before `request`.
std::optional<Key> FindGatherToJoinFirst(const RequestOptions& request,
                                         const MemberPosition& position,
                                         const RemoteMembers& others, const AllGathers& gathers);

}  // namespace weightmesh::collective
