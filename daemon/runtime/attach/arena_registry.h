// ArenaRegistry: registers the snapshot memory of arenas with the transports, and frees it. Used on
// the executor's thread.
//
// Both take seconds for tens of GB. So each call runs on a thread of its own.
#pragma once

#include <atomic>
#include <functional>
#include <map>
#include <memory>
#include <thread>

#include "absl/status/status.h"
#include "daemon/core/base/ids.h"
#include "daemon/runtime/loop/data_plane.h"
#include "daemon/runtime/loop/executor.h"

namespace weightmesh {

class ArenaRegistry {
 public:
  // `executor` and `data_plane` must outlive the registry. `on_freed` is called whenever the memory
  // of an arena is free and back in its budget.
  ArenaRegistry(Executor* executor, DataPlane* data_plane, std::function<void()> on_freed);
  ~ArenaRegistry();  // Stop()
  ArenaRegistry(const ArenaRegistry&) = delete;
  ArenaRegistry& operator=(const ArenaRegistry&) = delete;

  // Registers `memory`, which must live until Release. Calls `done` later with the
  // result of Transport::Register, unless Release is called before.
  void Register(AttachId attach, MemoryRegion memory,
                std::function<void(const absl::Status&)> done);

  // Unregisters the memory and calls `free`, on another thread. `free` is destroyed on the
  // executor's thread. Waits in the background for a registration that has not ended. REQUIRES:
  // Register was called, and no transfer uses the arena.
  void Release(AttachId attach, std::function<void()> free);

  // Number of arenas whose memory will soon be free.
  size_t releasing() const;

  // Waits for all threads; afterwards there are no more callbacks. A later Release frees the memory
  // on the caller's thread. Call it before the data plane stops.
  void Stop();

 private:
  enum class Phase { kRegistering, kRegistered, kRefused, kFreeing };
  struct Entry {
    Phase phase = Phase::kRegistering;
    MemoryRegion memory;
    std::function<void(const absl::Status&)> done;
    std::function<void()> free;  // set by Release
    // The current registration or release, if there is one.
    std::thread thread;
    absl::Status result;
    std::atomic<bool> has_ended{false};
  };

  // Runs `work` on a new thread, then Collect on the executor's thread.
  void Begin(Entry* entry, std::function<void()> work);
  void Free(Entry* entry);
  // Calls OnEnded for all entries whose work has ended.
  void Collect();
  void OnEnded(AttachId attach);

  Executor* const executor_;
  DataPlane* const data_plane_;
  const std::function<void()> on_freed_;
  std::map<AttachId, Entry> entries_;
  bool stopped_ = false;
};

}  // namespace weightmesh
