// The loops for the baseline, and the choice of a CPU target.
#include "client/src/weights/code_kernels.h"

#include <string_view>

#include "client/src/weights/code_loops.h"
#include "client/src/weights/kernels.h"

namespace weightmesh::client {

constexpr CodeKernels kBaselineCodeKernels =
    code_loops::With(code_loops::EncodeUpdates, code_loops::ApplySteps);

const CodeKernels& BestCodeKernels() {
#if defined(__x86_64__)
  static const bool has_avx2 =
      BestKernels().target != std::string_view("baseline") && __builtin_cpu_supports("fma");
  if (has_avx2) return kAvx2CodeKernels;
#endif
  return kBaselineCodeKernels;
}

}  // namespace weightmesh::client
