// LruCache: a map of limited size that drops the least recently used entry. Not thread-safe.
#pragma once

#include <cstddef>
#include <list>
#include <string>
#include <utility>
#include <vector>

#include "absl/container/flat_hash_map.h"
#include "absl/strings/string_view.h"

namespace weightmesh {

template <typename Value>
class LruCache {
 public:
  // REQUIRES: entries_max > 0.
  explicit LruCache(size_t entries_max) : entries_max_(entries_max) {}

  // The value of `key`; if there is none, `make()` makes it. Valid until the next call.
  template <typename Make>
  Value& FindOrMake(absl::string_view key, const Make& make) {
    if (const auto found = index_.find(key); found != index_.end()) {
      entries_.splice(entries_.begin(), entries_, found->second);
      return entries_.front().second;
    }
    if (entries_.size() >= entries_max_) {
      index_.erase(entries_.back().first);
      entries_.pop_back();
    }
    entries_.emplace_front(std::string(key), make());
    index_[entries_.front().first] = entries_.begin();
    return entries_.front().second;
  }

  // Removes and returns the value of `key`; an empty one if there is none.
  Value Take(absl::string_view key) {
    const auto found = index_.find(key);
    if (found == index_.end()) return Value();
    Value value = std::move(found->second->second);
    entries_.erase(found->second);
    index_.erase(found);
    return value;
  }

  // Removes and returns the values for which `is_taken(value)` is true.
  template <typename IsTaken>
  std::vector<Value> TakeIf(const IsTaken& is_taken) {
    std::vector<Value> taken;
    for (auto next = entries_.begin(); next != entries_.end();) {
      const auto& [key, value] = *next++;
      if (is_taken(value)) taken.push_back(Take(key));
    }
    return taken;
  }

  size_t size() const { return entries_.size(); }

 private:
  using Entries = std::list<std::pair<std::string, Value>>;

  const size_t entries_max_;
  Entries entries_;  // most recently used first
  absl::flat_hash_map<std::string, typename Entries::iterator> index_;
};

}  // namespace weightmesh
