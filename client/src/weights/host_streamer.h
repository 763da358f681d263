// The Streamer for weights in host memory. The threads of a pool share the blocks of a fragment,
// and the results do not depend on their number.
#pragma once

#include <memory>

#include "client/src/weights/kernels.h"
#include "client/src/weights/mix_pool.h"
#include "client/src/weights/streamer.h"

namespace weightmesh::client {

// `model`, `kernels` and `pool` must outlive the streamer. RESOURCES if there is no memory.
Status MakeHostStreamer(const FragmentedModel* model, const Kernels* kernels, MixPool* pool,
                        std::unique_ptr<Streamer>* streamer);

}  // namespace weightmesh::client
