// The loops of code_kernels.h, compiled for AVX2 and FMA.
#include "client/src/weights/code_loops.h"
#include "client/src/weights/code_passes_avx2.h"

namespace weightmesh::client {

constexpr CodeKernels kAvx2CodeKernels =
    code_loops::With(code_avx2::EncodeUpdates, code_avx2::ApplySteps);

}  // namespace weightmesh::client
