// A build without the CUDA Toolkit.
#include "client/src/gpu/gpu_processor.h"

namespace weightmesh::client {

Status MakeGpuProcessor(const Weights&, attach::SnapshotMemory, const ModelLayout*,
                        std::unique_ptr<Processor>*, weightmesh_memory) {
  return Refused(
      "options.memory is WEIGHTMESH_CUDA, and this libweightmesh was built without the CUDA "
      "Toolkit: install a library that was built with it");
}

}  // namespace weightmesh::client
