// The loops of kernels.h, compiled for AVX2.
#include "client/src/weights/mix_loops.h"

namespace weightmesh::client {

constexpr Kernels kAvx2Kernels = loops::MakeKernels("avx2");

}  // namespace weightmesh::client
