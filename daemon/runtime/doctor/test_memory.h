// TestMemory: memory of the kind in which snapshots lie, for one piece of test data. Any thread.
#pragma once

#include <cstdint>
#include <memory>
#include <utility>

#include "absl/status/statusor.h"
#include "cuda/device.h"
#include "daemon/runtime/loop/data_plane.h"

namespace weightmesh {

// Test data moves in pieces of up to this size, one after the other. So it takes little memory, and
// a run that trains meanwhile hardly notices it.
constexpr uint64_t kTestPieceBytes = uint64_t{8} << 20;
// The smallest piece has 16 KiB.
constexpr uint32_t kTestHalvingsMax = 9;

// Shared by those who use the memory: the last one frees it.
class TestMemory {
 public:
  // Allocates the memory, and registers it with `data_plane`. Errors as for both.
  static absl::StatusOr<std::shared_ptr<TestMemory>> Make(Device* device, DataPlane* data_plane) {
    absl::StatusOr<std::unique_ptr<DeviceMemory>> memory = device->Allocate(kTestPieceBytes);
    if (!memory.ok()) return memory.status();
    if (absl::Status done = data_plane->Register((*memory)->region()); !done.ok()) return done;
    return std::shared_ptr<TestMemory>(new TestMemory(*std::move(memory), data_plane));
  }
  ~TestMemory() {
    if (data_plane_ != nullptr) data_plane_->Unregister(region());
  }
  TestMemory(const TestMemory&) = delete;
  TestMemory& operator=(const TestMemory&) = delete;

  MemoryRegion region() const { return memory_->region(); }

  // Call it before the data plane stops, which ends the registration. No other thread may use the
  // memory any more.
  void DataPlaneStops() { data_plane_ = nullptr; }

 private:
  TestMemory(std::unique_ptr<DeviceMemory> memory, DataPlane* data_plane)
      : memory_(std::move(memory)), data_plane_(data_plane) {}

  const std::unique_ptr<DeviceMemory> memory_;
  DataPlane* data_plane_;
};

}  // namespace weightmesh
