// StragglerDetector: finds a machine whose slow training steps keep the rest of a
// `weightmesh run --ddp` job waiting, so that the user can replace it. It runs on the daemon's core
// thread.
#pragma once

#include <cstdint>
#include <set>
#include <string>

#include "absl/time/time.h"
#include "daemon/core/collective/remote_members.h"

namespace weightmesh::collective {

class StragglerDetector {
 public:
  // Call it once per step. Returns a warning for the user, once for each slow machine, or "".
  std::string CheckStep(const MemberStatus& own, const RemoteMembers& others);

 private:
  absl::Duration lost_to_slowest_;    // the time that a slow machine has cost in a row of steps
  uint64_t slow_steps_ = 0;           // the length of that row
  std::set<uint64_t> reported_slow_;  // the node ranks that the user was warned of
};

}  // namespace weightmesh::collective
