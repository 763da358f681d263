// Picks the CPU loops that quantize, decode and combine weight updates under local_steps="auto"
// (the CodeKernels). The same source, code_loops.h, is compiled once for each instruction set. This
// file compiles the baseline version, and chooses among all versions at run time, so that one
// binary runs on any processor.
#include "client/src/kernels/code_kernels.h"

#include "client/src/kernels/code_loops.h"
#include "client/src/kernels/kernels.h"

namespace weightmesh::client {

// The arguments are the two loops that have hand-vectorized alternatives.
constexpr CodeKernels kBaselineCodeKernels =
    code_loops::MakeCodeKernels(code_loops::EncodeUpdates, code_loops::ApplySteps);

// `target` is "baseline", "avx2" or "avx512", and the caller knows that the CPU supports it. Both
// vectorized versions also need FMA.
const CodeKernels& CodeKernelsFor([[maybe_unused]] std::string_view target) {
#if defined(__x86_64__)
  if (target != "baseline" && __builtin_cpu_supports("fma"))
    return target == "avx2" ? kAvx2CodeKernels : kAvx512CodeKernels;
#endif
  return kBaselineCodeKernels;
}

// Follows the choice of the other CPU loops (BestKernels), which the variable WEIGHTMESH_CPU can
// set.
const CodeKernels& BestCodeKernels() {
  static const CodeKernels& best = CodeKernelsFor(BestKernels().target);
  return best;
}

}  // namespace weightmesh::client
