// Finds out which resource limit this process has reached, by trying to get the resource and by
// asking the kernel. A bare ENOMEM or EAGAIN does not tell the user what to change. So each text
// here names the limit, and how to raise it with ulimit or systemd. Any thread may use it.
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

// The text for the errno `error` of a call that makes a descriptor, with the limit behind it and
// the advice.
std::string DescribeDescriptorError(int error);

// The limits that are too low for `snapshot_bytes` of shared memory for weights, and any limit of
// processor time, which a daemon reaches in the end. They have systemd's names:
// "LimitAS=4294967296".
std::vector<std::string> TightLimits(uint64_t snapshot_bytes);

}  // namespace weightmesh
