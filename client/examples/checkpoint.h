// The checkpoint file of letter_trainer, the example trainer in C++. It writes one when an operator
// asks for that or stops the run, and resumes from it. The optimizer's momentum is not saved, and
// begins again at zero.
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <weightmesh/weightmesh.hpp>

namespace letter {

// The file holds this header and then the weights, in the machine's byte order.
struct CheckpointHead {
  uint64_t seed = 0;              // the option --seed
  uint64_t rounds = 0;            // the option --rounds, which is the length of the training
  uint64_t step = 0;              // how far the training has come
  weightmesh_record record = {};  // the state of the library's sync schedule, if it has one
};

// Replaces the file atomically, so several replicas may write the same path. The file keeps its
// permissions. Returns an error message, or "" after a success.
std::string WriteCheckpoint(const std::string& path, const CheckpointHead& head,
                            std::span<const float> weights);

// Fills `head` and `weights`, or returns false if there is no such file. Throws std::runtime_error
// if the file is damaged, or if its seed or rounds differ from those that `head` has at the call.
bool ReadCheckpoint(const std::string& path, CheckpointHead* head, std::span<float> weights);

}  // namespace letter
