// SlotPool: a fixed number of reusable objects, without further allocation.
#pragma once

#include <cstddef>
#include <vector>

namespace weightmesh {

// Not thread-safe. A slot's address never changes, and a new user finds the old content in it.
template <typename Slot>
class SlotPool {
 public:
  // A slot is made when it is first needed, so the pages of the others take no memory.
  explicit SlotPool(size_t slots_max) : slots_max_(slots_max) {
    slots_.reserve(slots_max);
    free_.reserve(slots_max);
  }

  // Null when all are in use.
  Slot* Acquire() {
    if (free_.empty()) return slots_.size() < slots_max_ ? &slots_.emplace_back() : nullptr;
    Slot* slot = free_.back();
    free_.pop_back();
    return slot;
  }
  void Release(Slot* slot) { free_.push_back(slot); }

  // All slots that were ever in use.
  std::vector<Slot>& slots() { return slots_; }

 private:
  const size_t slots_max_;
  std::vector<Slot> slots_;
  std::vector<Slot*> free_;
};

}  // namespace weightmesh
