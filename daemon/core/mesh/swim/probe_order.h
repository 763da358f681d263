// ProbeOrder: which node is probed next, and random choices among the living. Core thread.
#pragma once

#include <cstdint>
#include <vector>

#include "absl/functional/function_ref.h"
#include "daemon/core/base/hash.h"
#include "daemon/core/base/ids.h"

namespace weightmesh::swim {

// Round robin over a shuffled list (SWIM section 4.3). Every pass probes each node once, which
// limits the time until a dead node is probed. Each pass shuffles the list anew; a new node gets a
// random place in it.
class ProbeOrder {
 public:
  explicit ProbeOrder(uint64_t key) : rng_(key) {}

  // REQUIRES: `node` is not in the order.
  void Insert(NodeId node);
  // Does nothing when the node is not in the order.
  void Erase(NodeId node);

  // Returns zero when the order is empty.
  NodeId Next();

  // Returns up to `count` different random nodes that `fits` accepts.
  std::vector<NodeId> Sample(size_t count, absl::FunctionRef<bool(NodeId)> fits);

  size_t size() const { return nodes_.size(); }

 private:
  void Shuffle();

  CounterRng rng_;
  std::vector<NodeId> nodes_;
  size_t next_ = 0;
};

}  // namespace weightmesh::swim
