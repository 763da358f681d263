// RoundRobin: picks a bounded batch from a set of segment numbers on each call, and continues after
// that batch on the next call.
//
// A model is synced in slices called *segments*, and a large one has many thousands. The sync
// protocol checks their timeouts on every tick of its timer, while it holds a lock. Checking one
// batch per tick keeps that cost the same for any size of model. Each segment of a larger model is
// checked less often, but it takes longer to sync, too.
#pragma once

#include <cstddef>
#include <cstdint>
#include <utility>
#include <vector>

namespace weightmesh::client::global {

class RoundRobin {
 public:
  // A larger batch holds the protocol's lock for longer, and a smaller one notices timeouts later.
  static constexpr size_t kBatchMax = 128;

  // Returns up to kBatchMax segments, and wraps around at the end. `segments` is a std::set of
  // them, or a std::map with them as keys.
  template <typename Sorted>
  std::vector<uint32_t> Next(const Sorted& segments) {
    std::vector<uint32_t> next;
    auto each = segments.size() > kBatchMax ? segments.upper_bound(last_) : segments.begin();
    for (; next.size() < kBatchMax && next.size() < segments.size(); ++each) {
      if (each == segments.end()) each = segments.begin();
      last_ = SegmentOf(*each);
      next.push_back(last_);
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
