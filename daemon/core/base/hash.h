// Hashes and random numbers for every decision of the core; pure, any thread.
//
// All nodes must compute the same schedules, so they must all get the same values. The test vectors
// in tests/core/base/hash_test.cc hold on every compiler and build type.
#pragma once

#include <cstdint>

#include "absl/strings/string_view.h"
#include "absl/types/span.h"
#include "daemon/core/base/ids.h"

namespace weightmesh {

// XXH3-64 of bytes, or of words in little-endian order.
uint64_t Hash64(absl::string_view bytes);
uint64_t Hash64(absl::Span<const uint64_t> words);

// XXH3-128 of `bytes`.
Digest Hash128(absl::string_view bytes);

// A bijection on 64-bit values. One changed input bit changes about half of the output bits. This
// is the finalizer of SplitMix64, with D. Stafford's "variant 13" constants.
constexpr uint64_t Mix64(uint64_t value) {
  value ^= value >> 30;
  value *= 0xbf58476d1ce4e5b9u;
  value ^= value >> 27;
  value *= 0x94d049bb133111ebu;
  value ^= value >> 31;
  return value;
}

// Random numbers as a pure function of (key, counter): SplitMix64, which starts at the key.
class CounterRng {
 public:
  explicit CounterRng(uint64_t key) : key_(key) {}

  // Uniform 64 bits.
  uint64_t Next() { return Mix64(key_ + ++counter_ * 0x9e3779b97f4a7c15u); }

  // Uniform in [0, bound), without bias.
  // REQUIRES: bound >= 1.
  uint64_t Below(uint64_t bound);

  // Uniform in [0, 1), 53 bits.
  double Unit() { return static_cast<double>(Next() >> 11) * 0x1p-53; }

 private:
  const uint64_t key_;
  uint64_t counter_ = 0;
};

}  // namespace weightmesh
