// TransferWindows: owns the *windows*, areas of shared memory with equal *slots*, through which a
// trainer passes bytes to and from the network. Each exact copy of state between trainers (a
// *transfer*, proto/transfer.h) has one, and so does each mailbox for the updates of a global model
// (proto/mail.h). A window belongs to one connection of a trainer, its AttachId. Used on the event
// loop's thread.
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
  // `budget` limits all shared memory of the daemon, and `registry` registers memory with the
  // transports. `budget` must outlive `registry`, and both must outlive this.
  TransferWindows(ArenaBudget* budget, ArenaRegistry* registry)
      : budget_(budget), registry_(registry) {}

  struct Shape {
    uint32_t slots = 0;
    uint64_t slot_bytes = 0;
  };
  // The shape for a new transfer. It has fewer slots if the budget is short.
  Shape ShapeOfTransfer() const;
  // Likewise for the large collectives of a --ddp rank (proto/bulk.h).
  Shape ShapeOfBulk() const;

  // Allocates a window, and begins to register it. That can take long, so `done` gets its result
  // later. ResourceExhausted: there is no memory for the window.
  absl::Status Open(AttachId attach, Shape shape, std::function<void(const absl::Status&)> done);
  // Null if the trainer has no window.
  const DeviceMemory* Find(AttachId attach) const;
  // The first `bytes` of a slot. REQUIRES: the window has them.
  MemoryRegion Slot(AttachId attach, uint32_t slot, uint32_t bytes) const;
  // Does nothing if the trainer has no window. REQUIRES: no transport uses it.
  void Free(AttachId attach);

 private:
  struct Window;

  Shape FitToBudget(uint32_t slots_min, uint32_t slots_max, uint64_t slot_bytes) const;

  ArenaBudget* const budget_;
  ArenaRegistry* const registry_;
  std::map<AttachId, std::shared_ptr<Window>> windows_;
};

}  // namespace weightmesh
