// Creates the Streamer (weights/streamer.h) for weights on a GPU.
//
// A run with fragments syncs one part of the model per round, as in streaming DiLoCo. Its Streamer
// does the arithmetic: it quantizes the fragment for the peers, averages theirs into the weights,
// and takes the outer optimizer's step. This version keeps a copy of the fragment in flight on the
// GPU, and the outer optimizer's buffer in page-locked host memory.
#pragma once

#include <memory>

#include "client/src/gpu/gpu.h"
#include "client/src/gpu/gpu_mapper.h"
#include "client/src/weights/streamer.h"

namespace weightmesh::client {

// `mapper` lets kernels reach the memory that the trainer shares with its daemon. It, `gpu` and
// `model` must outlive the streamer. `stream` is used only during this call. Returns
// WEIGHTMESH_RESOURCES if there is no memory.
Status MakeGpuStreamer(const Gpu* gpu, GpuMapper* mapper, const FragmentedModel* model,
                       CUstream stream, std::unique_ptr<Streamer>* streamer);

}  // namespace weightmesh::client
