// Crossover-SGD without fair peer selection, for comparison only. The daemon has no such schedule,
// so all replicas are in one process.
#pragma once

#include <cstddef>
#include <random>
#include <span>
#include <vector>

namespace letter {

// One round. For each of `segments` equal slices, every model draws another one by itself, and
// takes the mean of both. So some models are read several times, and some are not read. REQUIRES:
// at least two models of one length; segments >= 1.
void MixUnfairly(const std::vector<std::span<float>>& models, size_t segments,
                 std::mt19937_64& generator);

}  // namespace letter
