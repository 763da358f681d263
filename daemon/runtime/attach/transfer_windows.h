// TransferWindows: owns the *windows* of shared memory through which trainers pass state transfers
// and datagrams to the daemon (proto/transfer.h, proto/mail.h). Executor's thread.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>

#include "absl/status/statusor.h"
#include "cuda/device.h"
#include "daemon/mem/arena_budget.h"
#include "daemon/runtime/attach/arena_registry.h"

namespace weightmesh {

class TransferWindows {
 public:
  // `budget` must outlive `registry`, and both this.
  TransferWindows(ArenaBudget* budget, ArenaRegistry* registry)
      : budget_(budget), registry_(registry) {}

  struct Shape {
    uint32_t slots = 0;
    uint64_t slot_bytes = 0;
  };
  // It has fewer slots if the budget is short.
  Shape ShapeOfTransfer() const;

  // Makes a window, and registers it. `done` is as in ArenaRegistry::Register. ResourceExhausted:
  // there is no memory for it.
  absl::Status Open(AttachId attach, Shape shape, std::function<void(const absl::Status&)> done);
  // Null if the trainer has no window.
  const DeviceMemory* Find(AttachId attach) const;
  // The first `bytes` of a slot. REQUIRES: the window has them.
  MemoryRegion Slot(AttachId attach, uint32_t slot, uint32_t bytes) const;
  // Does nothing if the trainer has no window. REQUIRES: no transport uses it.
  void Free(AttachId attach);

 private:
  struct Window;

  ArenaBudget* const budget_;
  ArenaRegistry* const registry_;
  std::map<AttachId, std::shared_ptr<Window>> windows_;
};

}  // namespace weightmesh
