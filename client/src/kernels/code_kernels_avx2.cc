// The AVX2 version of the CPU loops that quantize, decode and combine weight updates under
// local_steps="auto" (code_kernels.h). The build compiles this file with AVX2 and FMA, so the
// compiler vectorizes the portable source in code_loops.h. The two loops over the trainer's weights
// take time from the training, so they are replaced with hand-vectorized ones. code_kernels.cc
// picks this table at run time if the CPU supports it.
#include "client/src/kernels/code_loops.h"
#include "client/src/kernels/code_passes_avx2.h"

namespace weightmesh::client {

constexpr CodeKernels kAvx2CodeKernels =
    code_loops::MakeCodeKernels(code_avx2::EncodeUpdates, code_avx2::ApplySteps);

}  // namespace weightmesh::client
