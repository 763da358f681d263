// The wire format int8 in plain code, from the description in proto/byte_ranges.h alone. Tests
// compare the client's loops with it.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <limits>
#include <vector>

namespace weightmesh::client {

struct PlainRange {
  double base = 0;
  double step = 0x1p-126;

  // Q(x) of a finite weight.
  float ValueOf(float weight) const {
    double byte = std::clamp(std::nearbyint((weight - base) / step), -127.0, 127.0);
    while (std::abs(base + byte * step) > std::numeric_limits<float>::max()) {
      byte -= std::copysign(1.0, weight);
    }
    return static_cast<float>(base + byte * step);
  }
};

// The range of `count` weights. REQUIRES: at least one of them is finite.
inline PlainRange PlainRangeOf(const float* weights, size_t count) {
  double low = std::numeric_limits<double>::infinity();
  double high = -low;
  for (size_t i = 0; i < count; ++i) {
    if (!std::isfinite(weights[i])) continue;
    low = std::min<double>(low, weights[i]);
    high = std::max<double>(high, weights[i]);
  }
  const double largest = std::max(std::abs(low), std::abs(high));
  // fp32 numbers from 2^e to 2^(e+1) have a distance of 2^(e-23).
  const double distance = largest == 0 ? 0 : std::exp2(std::ilogb(largest) - 23);
  PlainRange range;
  while (range.step < (high - low) / 252 || range.step < distance) range.step *= 2;
  range.base = std::nearbyint((low + high) / 2 / range.step) * range.step;
  return range;
}

// Q(x) of every weight of a flattened model: each segment is cut into blocks, each block into
// tensors, and each tensor into ranges. REQUIRES: no block has so many tensors that they share
// ranges.
inline std::vector<float> PlainInt8(const std::vector<uint64_t>& tensor_parameters,
                                    const std::vector<uint64_t>& segment_bounds,
                                    const std::vector<float>& flat) {
  constexpr uint64_t kBlock = 62 * 1024;
  constexpr uint64_t kRange = 4096;
  std::vector<float> values(flat.size());
  size_t tensor = 0;
  uint64_t tensor_end = tensor_parameters[0];
  for (size_t segment = 0; segment + 1 < segment_bounds.size(); ++segment) {
    for (uint64_t block = segment_bounds[segment]; block < segment_bounds[segment + 1];
         block += kBlock) {
      const uint64_t block_end = std::min(block + kBlock, segment_bounds[segment + 1]);
      for (uint64_t first = block; first < block_end;) {
        while (tensor_end <= first) tensor_end += tensor_parameters[++tensor];
        const uint64_t end = std::min({first + kRange, block_end, tensor_end});
        const PlainRange range = PlainRangeOf(flat.data() + first, end - first);
        for (; first < end; ++first) values[first] = range.ValueOf(flat[first]);
      }
    }
  }
  return values;
}

}  // namespace weightmesh::client
