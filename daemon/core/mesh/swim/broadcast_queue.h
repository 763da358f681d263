// BroadcastQueue: the nodes of which there is news, and how often it has been sent. Core thread.
#pragma once

#include <compare>
#include <cstdint>
#include <vector>

#include "absl/container/btree_map.h"
#include "absl/container/btree_set.h"
#include "absl/functional/function_ref.h"
#include "daemon/core/base/ids.h"

namespace weightmesh::swim {

// Holds nodes ("subjects") and no messages: each message is made from the present state of its
// subjects, so it is never outdated. The news that was sent least often comes first, and among
// equals the newest (SWIM section 4.1).
class BroadcastQueue {
 public:
  // REQUIRES: subjects_max >= 1.
  explicit BroadcastQueue(size_t subjects_max) : subjects_max_(subjects_max) {}

  // There is news of `subject`, which replaces older news of it. If the queue is full, the subject
  // that was sent most often is dropped.
  void Push(NodeId subject);
  void Erase(NodeId subject);
  void Clear();

  // Returns the next subjects whose news together fits into `budget` bytes. Each is returned at
  // most `limit` times. If one does not fit, smaller ones may follow. `bytes_of` returns kKnown
  // when the receiver already has the news; it then stays for others.
  static constexpr size_t kKnown = SIZE_MAX;
  std::vector<NodeId> Take(size_t budget, uint32_t limit,
                           absl::FunctionRef<size_t(NodeId)> bytes_of);

  bool empty() const { return order_.empty(); }
  size_t size() const { return order_.size(); }

 private:
  struct Place {
    uint32_t told = 0;
    uint64_t age = 0;  // counts down, so the newest has the lowest
    NodeId subject;
    friend auto operator<=>(const Place&, const Place&) = default;
  };

  const size_t subjects_max_;
  uint64_t next_age_ = UINT64_MAX;
  absl::btree_set<Place> order_;
  absl::btree_map<NodeId, Place> places_;
};

}  // namespace weightmesh::swim
