// The loops of stream_kernels.h, compiled for AVX-512.
#include "client/src/weights/stream_loops.h"

namespace weightmesh::client {

const StreamKernels& StreamKernelsAvx512() { return stream_loops::kLoops; }

}  // namespace weightmesh::client
