// The AVX2 version of the CPU loops that quantize weights for the network, checksum them, and
// average them with a peer's (kernels.h). The build compiles this file with AVX2, so the portable
// source in mix_loops.h gets 256-bit vectors. The library picks this table at run time if the CPU
// supports it. All versions give the same bits.
#include "client/src/kernels/mix_loops.h"

namespace weightmesh::client {

constexpr Kernels kAvx2Kernels = loops::MakeKernels("avx2");

}  // namespace weightmesh::client
