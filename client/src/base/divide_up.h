// Integer division that rounds up.
#pragma once

#include <cstdint>

namespace weightmesh::client {

constexpr uint64_t DivideUp(uint64_t dividend, uint64_t divisor) {
  return (dividend + divisor - 1) / divisor;
}

}  // namespace weightmesh::client
