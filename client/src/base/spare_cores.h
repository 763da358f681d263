// Finds out how many low-priority background threads the library can start without slowing the
// training. Any thread may call these.
#pragma once

#include <cstdint>
#include <string>

namespace weightmesh::client {

// The number of cores on which the calling thread may run.
uint32_t AllowedCores();

// The number of such threads, from 1 to `allowed`. Normally that is `allowed`, because the training
// takes precedence anyway. But a container's CPU quota throttles all its threads, whatever their
// priority, so only half of a quota is spare. Tests put their own /proc and /sys below `root`.
uint32_t SpareCores(uint32_t allowed, const std::string& root = "");

}  // namespace weightmesh::client
