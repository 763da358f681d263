// The checkpoint that letter_trainer writes when an operator asks for one, or stops the run. The
// optimizer's momentum is not in it, and begins at zero, as after a join.
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <weightmesh/weightmesh.hpp>

namespace letter {

// The file has this, and then the weights, in the byte order of the machine.
struct CheckpointHead {
  uint64_t seed = 0;
  uint64_t rounds = 0;
  uint64_t step = 0;
  weightmesh_record record = {};  // with local steps
};

// Replaces the file at once, so replicas may share it. Returns why that has failed, or nothing.
std::string WriteCheckpoint(const std::string& path, const CheckpointHead& head,
                            std::span<const float> weights);

// False if there is no such file. Throws std::runtime_error if it is damaged, or has another seed
// or other rounds than `head`.
bool ReadCheckpoint(const std::string& path, CheckpointHead* head, std::span<float> weights);

}  // namespace letter
