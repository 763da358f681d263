// Starts the threads that register and free memory, and handles their ends.
#include "daemon/runtime/attach/arena_registry.h"

#include <algorithm>
#include <system_error>
#include <utility>
#include <vector>

#include "daemon/core/base/check.h"

namespace weightmesh {

ArenaRegistry::ArenaRegistry(Executor* executor, DataPlane* data_plane,
                             std::function<void()> on_freed)
    : executor_(executor), data_plane_(data_plane), on_freed_(std::move(on_freed)) {}

ArenaRegistry::~ArenaRegistry() { Stop(); }

void ArenaRegistry::Register(AttachId attach, MemoryRegion memory,
                             std::function<void(const absl::Status&)> done) {
  const auto [place, is_new] = entries_.try_emplace(attach);
  WEIGHTMESH_CHECK(is_new, "an arena was registered twice");
  Entry* const entry = &place->second;
  entry->memory = memory;
  entry->done = std::move(done);
  Begin(entry, [this, entry] { entry->result = data_plane_->Register(entry->memory); });
}

void ArenaRegistry::Release(AttachId attach, std::function<void()> free) {
  const auto found = entries_.find(attach);
  WEIGHTMESH_CHECK(found != entries_.end(), "an arena was released that was not registered");
  Entry* const entry = &found->second;
  entry->free = std::move(free);
  entry->done = nullptr;
  if (entry->phase != Phase::kRegistering) Free(entry);
}

void ArenaRegistry::Free(Entry* entry) {
  const bool registered = entry->phase == Phase::kRegistered;
  entry->phase = Phase::kFreeing;
  Begin(entry, [this, entry, registered] {
    if (registered) data_plane_->Unregister(entry->memory);
    entry->free();
  });
}

void ArenaRegistry::Begin(Entry* entry, std::function<void()> work) {
  entry->has_ended = false;
  // The entry holds the result, and the post only calls Collect. So nothing is lost if the executor
  // refuses the post because the daemon stops.
  auto run = [this, entry, work = std::move(work)] {
    work();
    entry->has_ended = true;
    executor_->Post([this] { Collect(); });
  };
  if (stopped_) return run();
  try {
    entry->thread = std::thread(run);
  } catch (
      const std::system_error&) {  // no thread is available, so the core's thread does the work
    run();
  }
}

void ArenaRegistry::Collect() {
  if (stopped_) return;
  std::vector<AttachId> ended;
  for (const auto& [attach, entry] : entries_) {
    if (entry.has_ended) ended.push_back(attach);
  }
  for (const AttachId attach : ended) OnEnded(attach);
}

void ArenaRegistry::OnEnded(AttachId attach) {
  Entry* const entry = &entries_.at(attach);
  if (entry->thread.joinable()) entry->thread.join();
  entry->has_ended = false;
  if (entry->phase == Phase::kFreeing) {
    entries_.erase(attach);
    return on_freed_();
  }
  entry->phase = entry->result.ok() ? Phase::kRegistered : Phase::kRefused;
  if (entry->free != nullptr) return Free(entry);
  // The callback may call Release.
  if (entry->done) std::exchange(entry->done, nullptr)(absl::Status(entry->result));
}

size_t ArenaRegistry::releasing() const {
  return static_cast<size_t>(std::count_if(entries_.begin(), entries_.end(), [](const auto& entry) {
    return entry.second.free != nullptr;
  }));
}

void ArenaRegistry::Stop() {
  if (std::exchange(stopped_, true)) return;
  for (auto& [attach, entry] : entries_) {
    if (entry.thread.joinable()) entry.thread.join();
    if (entry.phase != Phase::kRegistering) continue;
    entry.phase = entry.result.ok() ? Phase::kRegistered : Phase::kRefused;
    if (entry.free != nullptr) Free(&entry);
  }
}

}  // namespace weightmesh
