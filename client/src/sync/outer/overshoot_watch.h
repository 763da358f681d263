// OvershootWatch: finds out how much outer momentum one tensor can bear. With fixed local steps, an
// outer optimizer adds momentum to the replicas' average at each sync, which multiplies steady
// progress. Too much of that ruins the model, so the momentum is scaled by this class's *strength*.
// It sees only a few hundred samples of the tensor, and has no clock or I/O.
//
// It compares successive *moves* of the weights, each over a *window* of about 30 steps. There are
// two signs of too much momentum:
// - The local steps oppose the previous move. So that move went past the minimum.
// - The moves keep their direction for a distance that is large compared with the weights.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace weightmesh::client {

class OvershootWatch {
 public:
  // Call it at each sync. `left` is the samples as the previous sync has left them, and `published`
  // is the same samples after `local_steps` steps. Returns whether a window has ended, so that
  // strength() is new.
  bool Observe(std::span<const float> left, std::span<const float> published, uint64_t local_steps);

  // From 0, which only averages, to 1, the full momentum.
  double strength() const { return strength_; }

 private:
  void BeginWindow(std::span<const float> left);

  // These have one element for each sample.
  std::vector<float> window_start_;  // at the beginning of the window
  std::vector<float> local_change_;  // what the local steps have added since
  std::vector<float> last_move_;     // the whole change in the last window, with the outer steps
  uint64_t steps_ = 0;               // in the current window so far
  // Means over the last windows.
  double opposition_ = 0;   // minus the cosine of the training and the move before it
  double persistence_ = 0;  // the cosine of two moves
  double length_ = 0;       // of a move, as a share of the weights' norm
  double strength_ = 1;
};

}  // namespace weightmesh::client
