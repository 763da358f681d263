// The AVX-512 version of the CPU loops that quantize weights for the network, checksum them, and
// average them with a peer's (kernels.h). The build compiles this file with AVX-512, so the
// portable source in mix_loops.h can use 512-bit vectors. The library picks this table at run time
// if the CPU supports it. All versions give the same bits.
#include "client/src/kernels/mix_loops.h"

namespace weightmesh::client {

constexpr Kernels kAvx512Kernels = loops::MakeKernels("avx512");

}  // namespace weightmesh::client
