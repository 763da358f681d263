// Paths of what tests start, and of what these programs need.
#pragma once

#include <string>

#include "tests/testing/paths.h"

namespace weightmesh {

inline const std::string kWeightmeshd = BuildPath("bin/weightmeshd");
inline const std::string kWeightmeshctl = BuildPath("bin/weightmeshctl");
// The same daemon, which also takes transport.faults.
inline const std::string kWeightmeshdWithFaults = BuildPath("bin/tests/weightmeshd_with_faults");
inline const std::string kGossipTrainer = BuildPath("bin/gossip_trainer");
// The same trainer with its weights on a GPU. Not built where kGpuDouble is empty.
inline const std::string kGossipTrainerOnGpu = BuildPath("bin/gossip_trainer_on_gpu");
inline const std::string kLetterTrainer = BuildPath("bin/letter_trainer");
// The folder for LD_LIBRARY_PATH in which programs find the test double of CUDA's driver. Empty if
// it was not built.
extern const char* const kGpuDouble;

}  // namespace weightmesh
