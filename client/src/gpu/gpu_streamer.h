// Creates the Streamer (weights/streamer.h) for weights on a GPU, which publishes and averages one
// fragment of the model per round. It keeps the published fragment and its tables on the GPU, and
// the outer optimizer's buffer in page-locked host memory.
#pragma once

#include <memory>

#include "client/src/gpu/gpu.h"
#include "client/src/gpu/gpu_mapper.h"
#include "client/src/weights/streamer.h"

namespace weightmesh::client {

// `gpu`, `mapper` and `model` must outlive the streamer. `stream` is used only during this call.
// RESOURCES if there is no memory.
Status MakeGpuStreamer(const Gpu* gpu, GpuMapper* mapper, const FragmentedModel* model,
                       CUstream stream, std::unique_ptr<Streamer>* streamer);

}  // namespace weightmesh::client
