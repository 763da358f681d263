// Allocation and addressing of one replica's arena.
#include "daemon/mem/arena.h"

#include <new>
#include <utility>

#include "absl/status/status.h"
#include "absl/strings/str_cat.h"
#include "cuda/host_device.h"
#include "daemon/core/base/check.h"

namespace weightmesh {
namespace {

// Writes the constant fields and the first slot words.
void InitialisePage(std::byte* memory, const ArenaLayout& layout) {
  auto* page = new (memory) control_page::ControlPage();
  page->magic = control_page::kMagic;
  page->segments = static_cast<uint32_t>(layout.segments.size());
  page->slots = layout.slots;
  page->page_bytes = control_page::ControlPageBytes(layout.rows());
  for (uint32_t slot = 0; slot < layout.slots; ++slot) {
    page->slot_words[slot].store(control_page::SlotWord(0, control_page::SlotState::kReadable),
                                 std::memory_order_release);
  }
}

}  // namespace

absl::StatusOr<ArenaLayout> LayOutArena(const ArenaSpec& spec) {
  if (spec.slots < kSlotsMin || spec.slots > control_page::kSlotsMax) {
    return absl::InvalidArgumentError(absl::StrCat("slots is ", spec.slots, "; it must be between ",
                                                   kSlotsMin, " and ", control_page::kSlotsMax,
                                                   " (default ", control_page::kSlotsDefault, ")"));
  }
  WEIGHTMESH_CHECK(spec.bounds.size() >= 2, "an arena needs a checked schema");
  return MakeArenaLayout(
      spec.bounds, spec.wire, spec.slots,
      control_page::ControlMemoryBytes(spec.peers * (spec.bounds.size() - 1), spec.counts_steps),
      spec.peers);
}

absl::StatusOr<std::unique_ptr<Arena>> Arena::Create(const ArenaSpec& spec, Device* device,
                                                     ArenaBudget* budget) {
  absl::StatusOr<ArenaLayout> layout = LayOutArena(spec);
  if (!layout.ok()) return layout.status();
  const uint64_t host_bytes =
      layout->control_bytes +
      (device->kind() == MemoryKind::kHost ? layout->snapshot_memory_bytes : 0);
  if (absl::Status taken = budget->Take(host_bytes); !taken.ok()) return taken;
  absl::StatusOr<std::unique_ptr<DeviceMemory>> control =
      HostDevice().Allocate(layout->control_bytes);
  absl::StatusOr<std::unique_ptr<DeviceMemory>> snapshots =
      control.ok() ? device->Allocate(layout->snapshot_memory_bytes) : control.status();
  if (!snapshots.ok()) {
    budget->Return(host_bytes);
    return snapshots.status();
  }
  std::unique_ptr<Arena> arena(
      new Arena(*std::move(layout), FirstCopyLayout(spec.bounds, spec.streams), *std::move(control),
                *std::move(snapshots), host_bytes, budget));
  if (spec.counts_steps) {
    std::byte* const place = arena->control() + control_page::StepPageOffset(arena->layout_.rows());
    arena->step_page_ = new (place) control_page::StepPage();
  }
  return arena;
}

Arena::Arena(ArenaLayout layout, ArenaLayout first_copy, std::unique_ptr<DeviceMemory> control,
             std::unique_ptr<DeviceMemory> snapshots, uint64_t host_bytes, ArenaBudget* budget)
    : layout_(std::move(layout)),
      first_copy_(std::move(first_copy)),
      control_(std::move(control)),
      snapshots_(std::move(snapshots)),
      host_bytes_(host_bytes),
      budget_(budget) {
  WEIGHTMESH_CHECK(snapshot_memory().bytes == layout_.snapshot_memory_bytes,
                   "the device allocated another size");
  InitialisePage(this->control(), layout_);
}

Arena::~Arena() { budget_->Return(host_bytes_); }

uint64_t Arena::control_bytes() const { return control_page::ControlPageBytes(layout_.rows()); }

MemoryRegion Arena::SegmentAt(uint64_t snapshot_offset, SegmentId segment) const {
  WEIGHTMESH_CHECK(Value(segment) < layout_.segments.size(), "no such segment in the arena");
  const SegmentPlace& place = layout_.segments[Value(segment)];
  return PartOf(snapshot_memory(), snapshot_offset + place.offset, place.total_bytes);
}

MemoryRegion Arena::SlotSegment(SlotId slot, SegmentId segment) const {
  WEIGHTMESH_CHECK(Value(slot) < layout_.slots, "no such slot in the arena");
  return SegmentAt(layout_.SlotOffset(Value(slot)), segment);
}

MemoryRegion Arena::InboxSegment(uint32_t buffer, SegmentId segment) const {
  WEIGHTMESH_CHECK(buffer < layout_.inbox_buffers(), "no such inbox buffer in the arena");
  return SegmentAt(layout_.InboxOffset(buffer), segment);
}

MemoryRegion Arena::FirstCopySegment(SegmentId segment) const {
  WEIGHTMESH_CHECK(Value(segment) < first_copy_.segments.size(), "no such segment in the arena");
  const SegmentPlace& place = first_copy_.segments[Value(segment)];
  return PartOf(snapshot_memory(), place.offset, place.total_bytes);
}

control_page::ControlPage* Arena::page() const {
  return std::launder(reinterpret_cast<control_page::ControlPage*>(control()));
}

absl::Span<control_page::CollectedSegment> Arena::collected() const {
  return absl::MakeSpan(reinterpret_cast<control_page::CollectedSegment*>(
                            control() + control_page::CollectedOffset()),
                        layout_.rows());
}

absl::Span<const control_page::MixedSegment> Arena::mixed() const {
  return absl::MakeConstSpan(reinterpret_cast<const control_page::MixedSegment*>(
                                 control() + control_page::MixedOffset(layout_.rows())),
                             layout_.rows());
}

}  // namespace weightmesh
