// OvershootWatch: how much of the outer step a tensor can bear, from samples of its values. Pure.
//
// It compares successive moves of the weights, each over a window of some local steps. There are
// two signs of too strong a step:
// - The local steps oppose the move before them. So that move went past the minimum.
// - The moves grow: they keep their direction for a distance that is large beside the weights.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace weightmesh::client {

class OvershootWatch {
 public:
  // One turn: `local_steps` steps have taken the samples from `left` to `published`. Returns
  // whether a window has ended, so that strength() is new.
  bool Look(std::span<const float> left, std::span<const float> published, uint64_t local_steps);

  // From 0, no outer step, to 1.
  double strength() const { return strength_; }

 private:
  void BeginWindow(std::span<const float> left);

  // Of each sample.
  std::vector<float> begun_;      // at the beginning of the window
  std::vector<float> trained_;    // what the local steps have added since
  std::vector<float> last_move_;  // over the last window
  uint64_t steps_ = 0;            // of the window
  // Means over the last windows.
  double opposition_ = 0;   // minus the cosine of the training and the move before it
  double persistence_ = 0;  // the cosine of two moves
  double length_ = 0;       // of a move, as a share of the weights' norm
  double strength_ = 1;
};

}  // namespace weightmesh::client
