// ArenaMapping: maps the memory that a trainer shares with its daemon: the control page, the
// snapshot slots and the inbox. Used by the handle's thread; the Processor reads and writes slots
// and inbox through its pointers.
#pragma once

#include <cstddef>
#include <cstdint>

#include "client/src/base/host_mapping.h"
#include "client/src/base/status.h"
#include "proto/arena_layout.h"
#include "proto/control_page.h"

namespace weightmesh::client {

class ArenaMapping {
 public:
  ArenaMapping() = default;
  ~ArenaMapping();
  ArenaMapping(const ArenaMapping&) = delete;
  ArenaMapping& operator=(const ArenaMapping&) = delete;

  // Call this before Map. `mapper` maps the snapshot memory, and must outlive this object.
  void Expect(const ArenaLayout& layout, SnapshotMapper* mapper) {
    layout_ = layout;
    mapper_ = mapper;
  }
  const ArenaLayout& layout() const { return layout_; }

  // Maps control memory and snapshot memory; an earlier mapping is removed. The caller may close
  // the descriptors afterwards. REFUSED if the sizes or the control page are not as expected;
  // RESOURCES if the system has no memory.
  Status Map(int control_fd, int snapshot_fd);

  // Does nothing if nothing is mapped.
  void Unmap();

  // For a forked child, which does not inherit the mappings (MADV_DONTFORK): forgets them.
  void Abandon() { control_ = snapshots_ = nullptr; }

  bool mapped() const { return snapshots_ != nullptr; }

  // All functions below REQUIRE mapped().
  control_page::ControlPage& page() const {
    return *reinterpret_cast<control_page::ControlPage*>(control_);
  }
  // One entry for each pull. The daemon may write them at any time: copy an entry, then use it.
  const volatile control_page::CollectedSegment* collected() const {
    return reinterpret_cast<const control_page::CollectedSegment*>(control_ +
                                                                   control_page::CollectedOffset());
  }
  control_page::MixedSegment* mixed() const {
    return reinterpret_cast<control_page::MixedSegment*>(control_ +
                                                         control_page::MixedOffset(layout_.rows()));
  }
  // REQUIRES: the run counts steps.
  control_page::StepPage& step_page() const {
    return *reinterpret_cast<control_page::StepPage*>(control_ +
                                                      control_page::StepPageOffset(layout_.rows()));
  }
  // Addresses in the snapshot memory, which may be that of a GPU.
  std::byte* Slot(uint32_t slot) const { return snapshots_ + layout_.SlotOffset(slot); }
  const std::byte* Inbox(uint32_t buffer) const { return snapshots_ + layout_.InboxOffset(buffer); }
  uint32_t slots() const { return layout_.slots; }
  uint32_t segments() const { return static_cast<uint32_t>(layout_.segments.size()); }

 private:
  Status CheckPage() const;

  std::byte* control_ = nullptr;
  std::byte* snapshots_ = nullptr;
  SnapshotMapper* mapper_ = nullptr;
  ArenaLayout layout_;
};

}  // namespace weightmesh::client
