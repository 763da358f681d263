// How many threads of low priority a trainer can afford. Any thread.
#pragma once

#include <cstdint>
#include <string>

namespace weightmesh::client {

// The cores on which the calling thread may run.
uint32_t AllowedCores();

// At least 1, and at most `allowed`. A container's quota throttles all its threads, whatever their
// priority, so only half of a quota is spare. /proc and /sys are below `root`.
uint32_t SpareCores(uint32_t allowed, const std::string& root = "");

}  // namespace weightmesh::client
