// SnapshotTrainer: a trainer that exchanges snapshots without the client library, in host or GPU
// memory. Each of its snapshots repeats one byte, so the memory must only move, not be understood.
#pragma once

#include <cstddef>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "cuda/memory_copier.h"
#include "proto/arena_layout.h"
#include "proto/attach.h"
#include "proto/control_page.h"
#include "tests/gpu_double/memory/imported_memory.h"
#include "tests/runtime/test_trainer.h"

namespace weightmesh {

class SnapshotTrainer {
 public:
  // Attaches to a run of two replicas in lockstep. `gpu`: the GPU that holds its snapshots;
  // nullopt: host memory.
  SnapshotTrainer(const std::string& socket, const std::string& name, std::optional<CUdevice> gpu);
  ~SnapshotTrainer();
  SnapshotTrainer(const SnapshotTrainer&) = delete;
  SnapshotTrainer& operator=(const SnapshotTrainer&) = delete;

  // Waits for the arena, which all replicas must have before the run starts, and maps it; then
  // kOk. Or returns the refusal.
  attach::AttachReply AwaitArena() { return Await(attach::MessageType::kArena); }
  // Waits until the run has started, or for the refusal.
  attach::AttachReply AwaitStart() { return Await(attach::MessageType::kAttachReply); }

  // Publishes `value` in `round`.
  void Publish(uint64_t round, std::byte value);
  // Waits for the end of `round`. Returns the value of each segment that arrived, or 0xff if its
  // bytes differ from one another; nullopt: it did not arrive.
  std::vector<std::optional<std::byte>> Collect(uint64_t round);

 private:
  attach::AttachReply Await(attach::MessageType type);
  void TakeArena(const TestTrainer::Message& message);
  void Post(control_page::CommandKind kind, uint64_t round, uint32_t slot);

  const std::optional<CUdevice> gpu_;
  const ArenaLayout layout_;
  TestTrainer socket_;
  MemoryCopier copier_;
  control_page::ControlPage* page_ = nullptr;
  std::unique_ptr<ImportedMemory> imported_;
  MemoryRegion snapshots_;
  FileDescriptor daemon_doorbell_;
  FileDescriptor own_doorbell_;
};

}  // namespace weightmesh
