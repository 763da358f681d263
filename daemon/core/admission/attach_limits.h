// The limits on attachments: how many replicas, segments and runs a daemon serves; pure.
//
// Each function returns why a trainer must be refused, with the cure; or an empty string while one
// more fits.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>

#include "daemon/core/context/core_options.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

// While all replicas of the daemon are to leave, nobody may attach.
constexpr char kDaemonDrains[] =
    "this daemon drains or was evicted: attach to another, or use `undrain` or `admit`";

// `replicas` hold an arena on this daemon.
std::string DescribeReplicaLimit(const NodeCoreOptions& options, size_t replicas);
// The trainer's model has `segments`.
std::string DescribeSegmentLimit(const NodeCoreOptions& options, uint32_t segments);
// This daemon knows `runs` other runs.
std::string DescribeRunLimit(const NodeCoreOptions& options, size_t runs);
// A replica under a new name wants to join `run`.
std::string DescribeMemberLimit(const Run& run);

}  // namespace weightmesh
