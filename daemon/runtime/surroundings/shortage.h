// Finds out which limit this process has reached, by trying and by asking the kernel. Each text
// names the limit and the cure. Any thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

namespace weightmesh {

// Why the process cannot get `bytes` more of memory; null if it can. Allocates nothing, so a signal
// handler may call it.
const char* MemoryShortage(size_t bytes);

// The same for `count` more descriptors. REQUIRES: standard error is open.
const char* DescriptorShortage(int count);

// Why a thread with a stack of `stack_bytes` has just failed to start. Never null.
const char* ThreadShortage(size_t stack_bytes);

// The text of `error` from a call that makes a descriptor, with the limit behind it and the cure.
std::string DescribeDescriptorError(int error);

// The limits that the process would reach with `snapshot_bytes` of snapshots, or in a long life:
// "LimitAS=4294967296".
std::vector<std::string> TightLimits(uint64_t snapshot_bytes);

}  // namespace weightmesh
