// The loops of code_kernels.h, compiled for AVX-512. The trainer's passes wait for memory, so they
// stay those of AVX2.
#include "client/src/weights/code_loops.h"

namespace weightmesh::client {

constexpr CodeKernels kAvx512CodeKernels = code_loops::With(
    [](auto band, auto* measures) { kAvx2CodeKernels.encode_updates(band, measures); },
    [](auto band) { kAvx2CodeKernels.apply_steps(band); });

}  // namespace weightmesh::client
