// SourceSite: whether a pulled segment comes from the reader's own site, the group of machines that
// share an uplink. The trainer needs to know, because replicas in other sites drift further apart.
// Plain data.
#pragma once

#include <cstdint>

namespace weightmesh {

enum class SourceSite : uint32_t {
  kNoSites = 0,  // the round's schedule follows no sites
  kOwn = 1,
  kOther = 2,
};

}  // namespace weightmesh
