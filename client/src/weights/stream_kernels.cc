// The loops of stream_kernels.h for the baseline, and the choice of a target.
#include "client/src/weights/stream_kernels.h"

#include <string_view>

#include "client/src/weights/stream_loops.h"

namespace weightmesh::client {

const StreamKernels& StreamKernelsFor([[maybe_unused]] const Kernels& kernels) {
#if defined(__x86_64__)
  if (std::string_view(kernels.target) == "avx2") return StreamKernelsAvx2();
  if (std::string_view(kernels.target) == "avx512") return StreamKernelsAvx512();
#endif
  return stream_loops::kLoops;
}

}  // namespace weightmesh::client
