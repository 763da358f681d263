// Keeps the training steps of a short network partition from counting twice.
//
// The *owner* of a segment (a slice of the shared model) divides the sum of the replicas' updates
// by the number of replicas that train. If it is cut off with at most half of them, each of those
// gets a larger share, which is right if the others have died. But the others may have trained on,
// and waited for this owner. Their updates of the same steps then arrive afterwards.
//
// So the owner remembers how far the minority has moved the segment, and over which steps. A later
// update of such steps takes back its own share of that move. Every step then weighs 1/n.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "client/src/sync/global/format/message.h"

namespace weightmesh::client::global {

struct Reduction;

class MinoritySteps {
 public:
  // Call it once before each outer step is computed.
  void Prepare(const Reduction& reduction);
  // Call it with the outer step of each piece that is no statistic, which it may change.
  void Apply(const Piece& piece, std::span<float> step);

  // Whether a minority takes the prepared step, and whether that is the first of a series.
  bool is_minority() const { return is_minority_; }
  bool is_first() const { return is_minority_ && age_ == 0; }
  // The share of the last series that the prepared step takes back.
  double share_to_undo() const { return share_to_undo_; }

 private:
  // The share of the minority's training steps that the update covers, too.
  double Overlap(const UpdateMessage& update) const;

  std::vector<float> moved_;   // the sum of the series; empty if there is none
  uint64_t after_step_ = 0;    // the series covers the training steps after this one
  uint64_t last_step_ = 0;     // and up to this one
  uint32_t replicas_max_ = 0;  // the largest recent divisor
  uint32_t age_ = 0;           // the outer steps since the series began, or since it was forgotten
  bool is_minority_ = false;
  double share_to_undo_ = 0;
};

}  // namespace weightmesh::client::global
