// Arena: the memory of one replica: control memory with the control page, snapshot memory with
// slots and inbox. Used by the core thread only, except for FreeSnapshots; the transport and the
// trainer also read and write its bytes.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/types/span.h"
#include "cuda/device.h"
#include "daemon/core/base/ids.h"
#include "daemon/mem/arena_budget.h"
#include "proto/arena_layout.h"
#include "proto/control_page.h"

namespace weightmesh {

constexpr uint32_t kSlotsMin = 2;

struct ArenaSpec {
  std::vector<uint64_t> bounds;  // Schema::bounds
  WireFormat wire = WireFormat::kFp32;
  uint32_t slots = control_page::kSlotsDefault;
  uint32_t peers = 1;  // 1 to kPeersMax
  bool counts_steps = false;
  bool streams = false;
};

// The layout for a spec. InvalidArgument when `slots` is out of range; the message names the range.
// REQUIRES: MakeSchema has accepted the bounds.
absl::StatusOr<ArenaLayout> LayOutArena(const ArenaSpec& spec);

class Arena {
 public:
  // Takes the arena's host memory from `budget`, allocates the snapshot memory on `device` and the
  // control memory on the host, and initialises the control page: all slots are READABLE in round
  // 0. The destructor returns the bytes to `budget`, which must outlive the arena. GPU memory has
  // no budget besides the GPU's size: the trainers that ask for it could take it themselves.
  // ResourceExhausted if the budget or the device has too little memory; InvalidArgument as for
  // LayOutArena.
  static absl::StatusOr<std::unique_ptr<Arena>> Create(const ArenaSpec& spec, Device* device,
                                                       ArenaBudget* budget);
  ~Arena();
  Arena(const Arena&) = delete;
  Arena& operator=(const Arena&) = delete;

  const ArenaLayout& layout() const { return layout_; }
  // Size of the control page with its tables.
  uint64_t control_bytes() const;

  // Slots and inbox, as Transport::Register takes them.
  MemoryRegion snapshot_memory() const { return snapshots_->region(); }
  int control_descriptor() const { return control_->descriptor(); }
  int snapshot_descriptor() const { return snapshots_->descriptor(); }

  // Frees the snapshot memory, which takes seconds for tens of GB. Any thread may call it while no
  // other thread uses the arena. Afterwards only the destructor may be called.
  void FreeSnapshots() { snapshots_.reset(); }

  // The bytes that a pull moves: one segment with its seal word and checksums.
  // REQUIRES: slot < slots, buffer < inbox_buffers(), segment < segments.
  MemoryRegion SlotSegment(SlotId slot, SegmentId segment) const;
  MemoryRegion InboxSegment(uint32_t buffer, SegmentId segment) const;
  MemoryRegion FirstCopySegment(SegmentId segment) const;

  // The page and its tables, one row for each pull. The trainer can write all of it at any time.
  control_page::ControlPage* page() const;
  absl::Span<control_page::CollectedSegment> collected() const;
  absl::Span<const control_page::MixedSegment> mixed() const;
  // Null unless the run counts steps.
  control_page::StepPage* step_page() const { return step_page_; }

 private:
  Arena(ArenaLayout layout, ArenaLayout first_copy, std::unique_ptr<DeviceMemory> control,
        std::unique_ptr<DeviceMemory> snapshots, uint64_t host_bytes, ArenaBudget* budget);
  MemoryRegion SegmentAt(uint64_t snapshot_offset, SegmentId segment) const;
  std::byte* control() const { return HostBytes(control_->region()).data(); }

  const ArenaLayout layout_;
  const ArenaLayout first_copy_;
  const std::unique_ptr<DeviceMemory> control_;
  std::unique_ptr<DeviceMemory> snapshots_;
  const uint64_t host_bytes_;  // of the budget
  ArenaBudget* const budget_;
  control_page::StepPage* step_page_ = nullptr;
};

}  // namespace weightmesh
