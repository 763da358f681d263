// OuterRule: chooses the outer step of each tensor, with fragments and without. Pure.
//
// With rate η and lead λ (streamer.h), steady progress is multiplied by the *gain* η / (η − λ). The
// full gain follows the number of local steps.
// OvershootWatch says how much of it a tensor gets. ChangeWatch keeps the step from amplifying what
// no optimizer did.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "client/src/weights/change_watch.h"
#include "client/src/weights/overshoot_watch.h"
#include "proto/stream_step.h"

namespace weightmesh::client {

struct OuterOptions {
  bool has_begun = false;    // the warm-up phase is over
  uint64_t local_steps = 1;  // from one exchange of a weight to its next, at present; 0: unknown
  // The user's, if any. With one of them the step is fixed, and the other has its usual value.
  std::optional<double> rate;
  std::optional<double> momentum;
};

// Reads a caller's settings. INVALID names a value that is out of range.
Status ReadOuterOptions(const weightmesh_streaming& settings, OuterOptions* terms);

// The step that `terms` give to a tensor of this strength, from 0 to 1. It has no limits.
OuterStep OuterStepFor(const OuterOptions& terms, double strength);

// The fewest halvings with which a replica is distant (streamer.h).
uint32_t DistantHalvings(const OuterOptions& terms);

class OuterRule {
 public:
  // Adds a tensor, or its part in one fragment. They are numbered from 0.
  void Add(std::string name, uint64_t parameters);
  size_t tensors() const { return tensors_.size(); }

  // Call it in each turn of the tensor, also during the warm-up phase. `replaces` of the result
  // says that the step is strong enough to replace the weights; the caller knows whether the round
  // is short.
  OuterStep Choose(size_t number, const OuterOptions& terms, const TensorSight& sight);

  // Call it in each round, with the halvings of this replica and of each source.
  void NoteShare(uint32_t halvings, const OuterOptions& terms);

  // A text for the user, or null. Each kind comes once. It is valid until the next call.
  const char* TakeWarning();

 private:
  struct Tensor {
    std::string name;
    uint64_t parameters = 0;
    ChangeWatch change;
    OvershootWatch overshoot;
    uint32_t windows_overshot = 0;  // in a row, with the user's values
  };

  void CountOvershoot(bool overshoots, Tensor* tensor);
  void WarnOfJump(const Tensor& tensor);

  std::vector<Tensor> tensors_;
  uint64_t parameters_ = 0;
  uint64_t parameters_overshooting_ = 0;
  bool has_warned_of_overshoot_ = false;
  bool has_warned_of_jump_ = false;
  bool has_warned_of_share_ = false;
  std::vector<std::string> warnings_;  // that are not taken yet
  std::string taken_;
};

}  // namespace weightmesh::client
