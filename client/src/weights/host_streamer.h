// Creates the Streamer (streamer.h) for weights in host memory.
//
// A run with fragments syncs one part of the model per round, as in streaming DiLoCo. Its Streamer
// does the arithmetic: it quantizes the fragment for the peers, averages theirs into the weights,
// and takes the outer optimizer's step. In this version the threads of a pool share the fragment's
// blocks, and the result does not depend on their number.
#pragma once

#include <memory>

#include "client/src/kernels/kernels.h"
#include "client/src/weights/mix_pool.h"
#include "client/src/weights/streamer.h"

namespace weightmesh::client {

// `model`, `kernels` and `pool` must outlive the streamer. Returns WEIGHTMESH_RESOURCES if there is
// no memory.
Status MakeHostStreamer(const FragmentedModel* model, const Kernels* kernels, MixPool* pool,
                        std::unique_ptr<Streamer>* streamer);

}  // namespace weightmesh::client
