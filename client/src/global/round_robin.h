// RoundRobin: picks a bounded batch from a set of segments on each call, and continues after it on
// the next call. Timers use it, so that one tick costs the same for any size of model. Each segment
// of a larger model is checked less often, but its exchanges take longer, too.
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

namespace weightmesh::client::global {

class RoundRobin {
 public:
  // A larger batch holds the protocol's lock for longer, and a smaller one notices timeouts later.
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

  uint32_t last_ = 0;  // the last segment that was returned
};

}  // namespace weightmesh::client::global
