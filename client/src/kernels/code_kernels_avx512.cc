// The AVX-512 version of the CPU loops that quantize, decode and combine weight updates under
// local_steps="auto" (code_kernels.h). The build compiles this file with AVX-512, so the compiler
// vectorizes the portable source in code_loops.h. code_kernels.cc picks this table at run time if
// the CPU supports it.
//
// The two loops over the trainer's weights are limited by memory bandwidth, and would gain nothing
// from wider vectors. So this table forwards them to the hand-vectorized AVX2 ones.
#include "client/src/kernels/code_loops.h"

namespace weightmesh::client {

constexpr CodeKernels kAvx512CodeKernels = code_loops::MakeCodeKernels(
    [](auto band, auto* measures) { kAvx2CodeKernels.encode_updates(band, measures); },
    [](auto band) { kAvx2CodeKernels.apply_steps(band); });

}  // namespace weightmesh::client
