// Checks whether this process may lock enough memory for RDMA, which pins all memory that it uses.
// Any thread may use it.
//
// The daemon must know that before it starts UCX. If UCX cannot lock its own buffers, it tries
// again for ever, or starts and then receives nothing.
#pragma once

#include <cstddef>
#include <cstdint>

#include "absl/status/status.h"

namespace weightmesh {

// What UCX may lock for its own buffers on each RDMA port. It takes 75 MiB at the start with
// Soft-RoCE, and more while many messages are under way.
constexpr uint64_t kUcxLockedBytesPerPort = uint64_t{128} << 20;

// How much memory this process may lock; UINT64_MAX: any amount.
uint64_t LockedBytesMax();

struct LockedMemoryNeed {
  size_t rdma_ports = 0;
  // The size of the weights in host memory, which the kernel counts once for each device.
  uint64_t registered_bytes = 0;
};

// ResourceExhausted if `need` exceeds `bytes_max`. The message names both, and how to raise the
// limit.
absl::Status CheckLockedMemory(const LockedMemoryNeed& need, uint64_t bytes_max);

}  // namespace weightmesh
