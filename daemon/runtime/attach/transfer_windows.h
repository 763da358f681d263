// TransferWindows: the shared memory of the trainers that are in a transfer (proto/transfer.h).
// Executor's thread.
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

  // Makes a window, a small one if the budget is short, and registers it. `done` is as in
  // ArenaRegistry::Register. ResourceExhausted: there is no memory for one slot.
  absl::Status Open(AttachId attach, std::function<void(const absl::Status&)> done);
  // Null if the trainer has no window.
  const DeviceMemory* Find(AttachId attach) const;
  // Does nothing if the trainer has no window. REQUIRES: no transport uses it.
  void Free(AttachId attach);

 private:
  struct Window;

  ArenaBudget* const budget_;
  ArenaRegistry* const registry_;
  std::map<AttachId, std::shared_ptr<Window>> windows_;
};

}  // namespace weightmesh
