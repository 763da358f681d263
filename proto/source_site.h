// SourceSite: where the source of a pull is, as seen from its reader; plain data.
#pragma once

#include <cstdint>

namespace weightmesh {

enum class SourceSite : uint32_t {
  kNoSites = 0,  // the round's schedule follows no sites
  kOwn = 1,
  kOther = 2,
};

}  // namespace weightmesh
