// Allocates a large float array, such as a copy of the model, in transparent huge pages. That
// avoids most page faults when it is first written, and most TLB misses later. Any thread may call
// it.
#pragma once

#include <sys/mman.h>

#include <cstdint>
#include <vector>

namespace weightmesh::client {

// Returns `count` zeros. Where the system has no huge pages, they are in ordinary ones.
inline std::vector<float> ZerosInHugePages(size_t count) {
  constexpr size_t kPageBytes = 2 << 20;  // a transparent huge page on x86-64
  std::vector<float> values;
  values.reserve(count);  // the advice must come before the first write
  // Only whole, aligned pages can be huge. Aligning the start may cost one page at the end.
  const size_t pages = count * sizeof(float) / kPageBytes;
  const size_t bytes_to_boundary = -reinterpret_cast<uintptr_t>(values.data()) % kPageBytes;
  const size_t skipped = bytes_to_boundary / sizeof(float);
  if (pages > 1) (void)madvise(values.data() + skipped, (pages - 1) * kPageBytes, MADV_HUGEPAGE);
  values.resize(count);
  return values;
}

}  // namespace weightmesh::client
