// OuterRule: chooses the outer optimizer's step for each tensor, in a run with fixed local steps.
// It has no clock or I/O. At each sync, with w the replicas' average and s the optimizer's buffer:
//
//   e = w - s;   s += rate · e;   weights = w + lead · e
//
// That is momentum with a single buffer. It multiplies steady progress by the *gain*, which is
// rate / (rate - lead). Unless the user gives the values, the full gain follows from the number of
// local steps, and two watches reduce it for each tensor:
// - OvershootWatch gives a *strength* from 0 to 1, which falls while the step overshoots.
// - ChangeWatch turns the step off for a change that no optimizer has made.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "client/src/sync/outer/change_watch.h"
#include "client/src/sync/outer/overshoot_watch.h"
#include "cuda/arithmetic/stream_step.h"

namespace weightmesh::client {

struct OuterOptions {
  bool has_begun = false;    // false during the warm-up phase, which only averages
  uint64_t local_steps = 1;  // the present steps between two syncs of a weight; 0: unknown
  // The user's values, if any. With one of them the step is fixed, and the other has its default.
  std::optional<double> rate;
  std::optional<double> momentum;
};

// Reads a caller's settings. INVALID names a value that is out of range.
Status ReadOuterOptions(const weightmesh_streaming& settings, OuterOptions* options);

// The step for a tensor of this strength. It sets no bounds for the weights.
OuterStep OuterStepFor(const OuterOptions& options, double strength);

// A replica on a slow link takes part in only 1 of 2^h syncs, and h is its number of *halvings*.
// This returns the h from which it is *distant*: so far away that averaging with it gets no
// momentum.
uint32_t DistantHalvings(const OuterOptions& options);

class OuterRule {
 public:
  // Registers a tensor, or a part of one that syncs by itself. They are numbered from 0.
  void Add(std::string name, uint64_t parameters);
  size_t tensors() const { return tensors_.size(); }

  // Call it at each sync of the tensor, also during the warm-up phase. `sight` has samples of its
  // values. `replaces` in the result says that the step is strong enough to be worth overwriting
  // the training that was done while the sync was under way. The caller clears it if that is too
  // much.
  OuterStep Choose(size_t number, const OuterOptions& options, const TensorSight& sight);

  // Call it at each sync with the halvings of this replica and of each peer. It warns of a distant
  // one.
  void NoteShare(uint32_t halvings, const OuterOptions& options);

  // Returns a warning for the user, or null. Each kind comes once. It is valid until the next call.
  const char* TakeWarning();

 private:
  struct Tensor {
    std::string name;
    uint64_t parameters = 0;
    ChangeWatch change;
    OvershootWatch overshoot;
    uint32_t windows_overshot = 0;  // how often in a row the user's values were found too strong
  };

  void CountOvershoot(bool overshoots, Tensor* tensor);
  void WarnOfJump(const Tensor& tensor);

  std::vector<Tensor> tensors_;
  uint64_t parameters_ = 0;
  uint64_t parameters_overshooting_ = 0;
  bool has_warned_of_overshoot_ = false;
  bool has_warned_of_jump_ = false;
  bool has_warned_of_share_ = false;
  std::vector<std::string> warnings_;  // not taken yet
  std::string taken_;
};

}  // namespace weightmesh::client
