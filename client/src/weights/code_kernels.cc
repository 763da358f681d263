// Compiles the global model's CPU loops (code_kernels.h) for the baseline instruction set, and
// picks the best variant that this processor supports at run time.
#include "client/src/weights/code_kernels.h"

#include "client/src/weights/code_loops.h"
#include "client/src/weights/kernels.h"

namespace weightmesh::client {

constexpr CodeKernels kBaselineCodeKernels =
    code_loops::With(code_loops::EncodeUpdates, code_loops::ApplySteps);

const CodeKernels& CodeKernelsFor([[maybe_unused]] std::string_view target) {
#if defined(__x86_64__)
  if (target != "baseline" && __builtin_cpu_supports("fma"))
    return target == "avx2" ? kAvx2CodeKernels : kAvx512CodeKernels;
#endif
  return kBaselineCodeKernels;
}

const CodeKernels& BestCodeKernels() {
  static const CodeKernels& best = CodeKernelsFor(BestKernels().target);
  return best;
}

}  // namespace weightmesh::client
