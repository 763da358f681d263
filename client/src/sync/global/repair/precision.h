// The precision at which a replica fetches the *segments* (slices) of the shared model that it
// lacks. A joiner or a replica on a slow link takes quantized copies first, so that it can train
// sooner.
#pragma once

#include <cstdint>

namespace weightmesh::client::global {

// A quarter of an exact copy. Fewer bits would distort the weights too much to train from them.
constexpr uint32_t kQuantizedCopyBits = 8;

enum class Precision : uint8_t {
  kExact,      // a quantized segment sends no updates until it is exact
  kRefining,   // the replica trains on, while a few segments at a time become exact
  kQuantized,  // quantized values will do, also in new copies
};

}  // namespace weightmesh::client::global
