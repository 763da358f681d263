// Whether the limit of locked memory allows RDMA. Any thread.
//
// This must be known beforehand. If UCX cannot lock its own buffers, it tries again for ever, or
// starts and then receives nothing.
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
  uint64_t registered_bytes = 0;  // of host memory; the kernel counts them once for each device
};

// ResourceExhausted, with the limit, the need and the cure, if `need` exceeds `bytes_max`.
absl::Status CheckLockedMemory(const LockedMemoryNeed& need, uint64_t bytes_max);

}  // namespace weightmesh
