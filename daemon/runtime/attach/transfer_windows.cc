// Allocates the *windows*, areas of shared memory with equal *slots*, through which a trainer
// passes bytes to and from the network. Each exact copy of state between trainers (a *transfer*)
// has one, and so does each mailbox for the updates of a global model.
//
// A window counts against the budget for all of the daemon's shared memory. It must be registered
// with the transports before they can use it, and is freed only after they have released it.
#include "daemon/runtime/attach/transfer_windows.h"

#include <algorithm>
#include <utility>

#include "cuda/host_device.h"
#include "proto/bulk.h"
#include "proto/transfer.h"

namespace weightmesh {

struct TransferWindows::Window {
  ~Window() { budget->Return(bytes); }

  ArenaBudget* budget;
  uint64_t bytes;
  uint64_t slot_bytes;
  std::unique_ptr<DeviceMemory> memory;
};

TransferWindows::Shape TransferWindows::ShapeOfTransfer() const {
  return FitToBudget(1, transfer::kWindowSlots, transfer::kSlotBytes);
}

TransferWindows::Shape TransferWindows::ShapeOfBulk() const {
  return FitToBudget(bulk::kSlotsMin, bulk::kSlotsMax, bulk::kSlotBytes);
}

TransferWindows::Shape TransferWindows::FitToBudget(uint32_t slots_min, uint32_t slots_max,
                                                    uint64_t slot_bytes) const {
  // A window takes at most this fraction of the free budget, because the transfer's other trainers
  // may be on this daemon, too.
  constexpr uint64_t kFreeBudgetDivisor = 16;
  const uint64_t free_bytes = budget_->limit().bytes - budget_->taken();
  const uint64_t fitting = free_bytes / kFreeBudgetDivisor / slot_bytes;
  return {static_cast<uint32_t>(std::clamp<uint64_t>(fitting, slots_min, slots_max)), slot_bytes};
}

absl::Status TransferWindows::Open(AttachId attach, Shape shape,
                                   std::function<void(const absl::Status&)> done) {
  const uint64_t bytes = shape.slots * shape.slot_bytes;
  absl::StatusOr<std::unique_ptr<DeviceMemory>> memory = HostDevice().Allocate(bytes);
  if (!memory.ok()) return memory.status();
  if (absl::Status taken = budget_->Take(bytes); !taken.ok()) return taken;
  registry_->Register(attach, (*memory)->region(), std::move(done));
  windows_.emplace(attach, new Window{budget_, bytes, shape.slot_bytes, *std::move(memory)});
  return absl::OkStatus();
}

const DeviceMemory* TransferWindows::Find(AttachId attach) const {
  const auto found = windows_.find(attach);
  return found == windows_.end() ? nullptr : found->second->memory.get();
}

MemoryRegion TransferWindows::Slot(AttachId attach, uint32_t slot, uint32_t bytes) const {
  const Window& window = *windows_.at(attach);
  return PartOf(window.memory->region(), slot * window.slot_bytes, bytes);
}

// The callback keeps the window alive until the transports have released its memory.
void TransferWindows::Free(AttachId attach) {
  const auto found = windows_.extract(attach);
  if (!found.empty())
    registry_->Release(attach, [window = found.mapped()] { window->memory.reset(); });
}

}  // namespace weightmesh
