// ConsensusWindow: paces this replica's part in a *consensus*, an exact average of all replicas'
// weights. Each *segment* (slice) of the model sends one update for it. Only a sliding window of
// them is under way at a time, which bounds their memory. It runs on the trainer's thread.
#pragma once

#include <cstdint>
#include <vector>

#include "client/src/sync/global/protocol/protocol.h"

namespace weightmesh::client::global {

class ConsensusWindow {
 public:
  // `layout` must outlive this.
  explicit ConsensusWindow(const Layout* layout) : layout_(*layout), has_sent_(layout->count()) {}

  // These forget that all segments, or one, have sent their update.
  void Reset() { has_sent_.assign(has_sent_.size(), false); }
  void Reset(uint32_t segment) { has_sent_[segment] = false; }
  // Returns the segments that must send now, with `bits` per value. It makes the consensus fail if
  // a segment's result has been lost.
  std::vector<uint32_t> TakeDue(Protocol& protocol, uint32_t bits);

 private:
  const Layout& layout_;
  std::vector<bool> has_sent_;  // by segment
};

}  // namespace weightmesh::client::global
