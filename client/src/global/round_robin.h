// RoundRobin: which segments of a set get a look in this tick. They take turns, so a tick costs the
// same with any model. A larger model is looked at more rarely, but its exchanges take longer, too.
// Pure.
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

namespace weightmesh::client::global {

class RoundRobin {
 public:
  static constexpr size_t kBatchMax = 128;

  // `segments` is a std::set, or a std::map by segment.
  template <typename Sorted>
  std::vector<uint32_t> Next(const Sorted& segments) {
    std::vector<uint32_t> next;
    auto each = segments.size() > kBatchMax ? segments.upper_bound(last_) : segments.begin();
    for (; next.size() < kBatchMax && next.size() < segments.size(); ++each) {
      if (each == segments.end()) each = segments.begin();
      next.push_back(last_ = SegmentOf(*each));
    }
    return next;
  }

 private:
  static uint32_t SegmentOf(uint32_t segment) { return segment; }
  template <typename Value>
  static uint32_t SegmentOf(const std::pair<const uint32_t, Value>& entry) {
    return entry.first;
  }

  uint32_t last_ = 0;
};

}  // namespace weightmesh::client::global
