// SumTree: the sum of many values of which few change at a time, in logarithmic time per change.
// Unlike a running sum it never subtracts. So its + may be a maximum, and a huge value leaves no
// rounding error behind.
#pragma once

#include <cstddef>
#include <vector>

namespace weightmesh::client::global {

// REQUIRES: the + of `Value` is commutative, and a default value adds nothing.
template <typename Value>
class SumTree {
 public:
  explicit SumTree(size_t count) : count_(count), nodes_(2 * count + 2) {}

  void Set(size_t index, const Value& value) {
    nodes_[index += count_] = value;
    while ((index /= 2) != 0) nodes_[index] = nodes_[2 * index] + nodes_[2 * index + 1];
  }
  const Value& sum() const { return nodes_[1]; }

 private:
  size_t count_;
  std::vector<Value> nodes_;  // a binary heap, whose leaves are the values
};

}  // namespace weightmesh::client::global
