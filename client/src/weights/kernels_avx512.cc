// The loops of kernels.h, compiled for AVX-512.
#include "client/src/weights/mix_loops.h"

namespace weightmesh::client {

constexpr Kernels kAvx512Kernels = loops::MakeKernels("avx512");

}  // namespace weightmesh::client
