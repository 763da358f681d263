// The one version of everything that processes exchange: the messages between daemons, those
// between a trainer and its daemon, their shared memory, and the layout of snapshots.
//
// All processes of a job come from one release. So each side only checks that the other has the
// same version, and no message needs to stay readable for another. Raise the number in each release
// that changes a contract in this folder.
#pragma once

#include <cstdint>

namespace weightmesh {

constexpr uint16_t kProtocolVersion = 5;

// Ends each error about another version.
inline constexpr char kUpgradeAdvice[] =
    "Stop the job, install the same release of weightmesh on all machines, and resume";

}  // namespace weightmesh
