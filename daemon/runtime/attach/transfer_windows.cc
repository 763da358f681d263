// Allocates the shared memory of a state transfer or a mailbox, and registers it with the
// transports (transfer_windows.h). It counts against the same memory budget as the trainers'
// arenas.
#include "daemon/runtime/attach/transfer_windows.h"

#include <algorithm>
#include <utility>

#include "cuda/host_device.h"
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
  constexpr uint64_t kShare = 16;  // the other members may be on this node, too
  const uint64_t fitting =
      (budget_->limit().bytes - budget_->taken()) / kShare / transfer::kSlotBytes;
  return {static_cast<uint32_t>(std::clamp<uint64_t>(fitting, 1, transfer::kWindowSlots)),
          transfer::kSlotBytes};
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

void TransferWindows::Free(AttachId attach) {
  const auto found = windows_.extract(attach);
  if (!found.empty())
    registry_->Release(attach, [window = found.mapped()] { window->memory.reset(); });
}

}  // namespace weightmesh
