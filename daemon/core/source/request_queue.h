// RequestQueue: requests in the order of arrival, each of which can be taken out in O(1); pure.
#pragma once

#include <cstddef>
#include <cstdint>
#include <limits>
#include <optional>
#include <utility>
#include <vector>

#include "absl/container/flat_hash_map.h"
#include "daemon/core/base/ids.h"

namespace weightmesh {

// `Item` has a `request` with `peer` and `request_id`. A reader that gives up cancels thousands of
// requests one by one, so taking one out neither searches the queue nor moves other items. The
// queue does not allocate once it has grown to its usual size.
template <typename Item>
class RequestQueue {
 public:
  bool empty() const { return first_ == kNone; }
  size_t size() const { return size_; }
  // REQUIRES: not empty.
  const Item& front() const { return rows_[first_].item; }

  void push_back(Item item) {
    uint32_t row = free_;
    if (row == kNone) {
      row = static_cast<uint32_t>(rows_.size());
      rows_.emplace_back();
    } else {
      free_ = rows_[row].next;
    }
    by_request_.insert_or_assign(KeyOf(item), row);
    rows_[row] = Row{std::move(item), last_, kNone};
    (last_ == kNone ? first_ : rows_[last_].next) = row;
    last_ = row;
    ++size_;
  }

  void pop_front() { Remove(first_); }

  // Takes the request out. If a broken peer has sent several under one id, takes the newest.
  std::optional<Item> Take(NodeId peer, RequestId request_id) {
    const auto found = by_request_.find(Key{peer, request_id});
    if (found == by_request_.end()) return std::nullopt;
    const uint32_t row = found->second;
    std::optional<Item> item = rows_[row].item;
    Remove(row);
    return item;
  }

  // Takes out each item for which `decides` returns true, in the order of arrival. `decides` must
  // not change this queue.
  template <typename Decides>
  void EraseIf(const Decides& decides) {
    for (uint32_t row = first_; row != kNone;) {
      const uint32_t next = rows_[row].next;
      if (decides(rows_[row].item)) Remove(row);
      row = next;
    }
  }

 private:
  using Key = std::pair<NodeId, RequestId>;
  static constexpr uint32_t kNone = std::numeric_limits<uint32_t>::max();
  // The items are two linked lists within `rows_`: the queue, and the free rows.
  struct Row {
    Item item;
    uint32_t previous = kNone;
    uint32_t next = kNone;
  };

  static Key KeyOf(const Item& item) { return {item.request.peer, item.request.request_id}; }

  void Remove(uint32_t row) {
    const uint32_t previous = rows_[row].previous;
    const uint32_t next = rows_[row].next;
    (previous == kNone ? first_ : rows_[previous].next) = next;
    (next == kNone ? last_ : rows_[next].previous) = previous;
    const auto found = by_request_.find(KeyOf(rows_[row].item));
    if (found != by_request_.end() && found->second == row) by_request_.erase(found);
    rows_[row].next = std::exchange(free_, row);
    --size_;
  }

  std::vector<Row> rows_;
  absl::flat_hash_map<Key, uint32_t> by_request_;
  uint32_t first_ = kNone;
  uint32_t last_ = kNone;
  uint32_t free_ = kNone;
  size_t size_ = 0;
};

}  // namespace weightmesh
