// The loops of stream_kernels.h, compiled for AVX2.
#include "client/src/weights/stream_loops.h"

namespace weightmesh::client {

const StreamKernels& StreamKernelsAvx2() { return stream_loops::kLoops; }

}  // namespace weightmesh::client
