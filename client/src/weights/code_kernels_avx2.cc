// The loops of code_kernels.h, compiled for AVX2 and FMA.

// Under one name, the linker would give this file's instances of templates to the baseline, too.
#define Eigen EigenAvx2  // NOLINT(readability-identifier-naming)
#include "client/src/weights/code_loops.h"
#include "client/src/weights/code_passes_avx2.h"

namespace weightmesh::client {

constexpr CodeKernels kAvx2CodeKernels =
    code_loops::With(code_avx2::EncodeUpdates, code_avx2::ApplySteps);

}  // namespace weightmesh::client
