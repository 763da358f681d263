// Large arrays in huge pages, which spare most page faults and misses of the TLB. Any thread.
#pragma once

#include <sys/mman.h>

#include <cstdint>
#include <vector>

namespace weightmesh::client {

// So many zeros. Where the system has no huge pages, they are in ordinary ones.
inline std::vector<float> ZerosInHugePages(size_t count) {
  constexpr size_t kPageBytes = 2 << 20;  // a transparent huge page on x86-64
  std::vector<float> values;
  values.reserve(count);
  const size_t pages = count * sizeof(float) / kPageBytes;
  const size_t skipped = -reinterpret_cast<uintptr_t>(values.data()) % kPageBytes / sizeof(float);
  if (pages > 1) (void)madvise(values.data() + skipped, (pages - 1) * kPageBytes, MADV_HUGEPAGE);
  values.resize(count);
  return values;
}

}  // namespace weightmesh::client
