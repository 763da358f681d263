// SumTree: the sum of many values of which few change at a time, in logarithmic time per change.
// The Updater uses it for totals over all slices of a model, of which each training step changes a
// few.
//
// Unlike a running sum it never subtracts. So the operator + may also be a maximum, and a huge
// value leaves no rounding error behind once it has been replaced.
#pragma once

#include <cstddef>
#include <vector>

namespace weightmesh::client::global {

// REQUIRES: the + of `Value` is commutative, and a default value adds nothing.
template <typename Value>
class SumTree {
 public:
  explicit SumTree(size_t count) : count_(count), nodes_(2 * count + 2) {}

  // Replaces one value, and recomputes the partial sums above it.
  void Set(size_t index, const Value& value) {
    const size_t leaf = count_ + index;
    nodes_[leaf] = value;
    for (size_t node = leaf / 2; node != 0; node /= 2)
      nodes_[node] = nodes_[2 * node] + nodes_[2 * node + 1];
  }
  const Value& sum() const { return nodes_[1]; }

 private:
  size_t count_;
  // A binary tree in an array. Node 1 is the root, node k has the children 2k and 2k + 1, and the
  // values are the leaves from count_ on.
  std::vector<Value> nodes_;
};

}  // namespace weightmesh::client::global
