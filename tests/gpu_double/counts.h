// Counts: how often a thread has made those calls of the mock CUDA driver that would take time on a
// real GPU. Tests use the numbers in place of timings; tests/python/gpus.py reads them.
#pragma once

#include <cstdint>

namespace weightmesh::gpu_double {

struct Counts {
  uint64_t waits = 0;            // times that the thread has waited for a stream
  uint64_t pageable_copies = 0;  // copies of pageable memory, in which CUDA may wait
  uint64_t bus_bytes = 0;        // between the host and a GPU, by copies and by kernels
};

// Returns the counts of the calling thread. Only the mock driver has this function.
extern "C" Counts* cuDoubleCounts();

}  // namespace weightmesh::gpu_double
