// SourceSite: whether weights that a replica has fetched in gossip come from its own *site*, the
// group of machines that share an uplink. Most exchanges stay within a site, so replicas in other
// sites drift further apart. The daemon therefore tells the trainer this with each fetched slice,
// and the trainer keeps separate estimates of that distance. Plain data.
#pragma once

#include <cstdint>

namespace weightmesh {

enum class SourceSite : uint32_t {
  kNoSites = 0,  // the round's schedule does not take sites into account
  kOwn = 1,
  kOther = 2,
};

}  // namespace weightmesh
