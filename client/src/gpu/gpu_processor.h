// The Processor for weights on a GPU. CMake compiles gpu_processor.cc where the CUDA Toolkit is
// found, and no_gpu_processor.cc elsewhere.
#pragma once

#include <memory>

#include "client/src/weights/processor.h"
#include "proto/attach.h"

namespace weightmesh::client {

// A processor for the GPU on which `weights` are. `snapshots` says where the daemon allocates the
// snapshots. `model` must outlive the processor. REFUSED if this build
// has no kernels, if there is no driver, or if the weights are not on one GPU; RESOURCES if the GPU
// has too little memory.
Status MakeGpuProcessor(const Weights& weights, attach::SnapshotMemory snapshots,
                        const ModelLayout* model, std::unique_ptr<Processor>* processor,
                        weightmesh_memory global_memory = WEIGHTMESH_HOST);

}  // namespace weightmesh::client
