// Maps the arena, and compares it with the layout that the client computed.
#include "client/src/link/arena_mapping.h"

namespace weightmesh::client {

ArenaMapping::~ArenaMapping() { Unmap(); }

void ArenaMapping::Unmap() {
  if (control_ != nullptr) UnmapHostMemory(control_, layout_.control_bytes);
  if (snapshots_ != nullptr) mapper_->Unmap(snapshots_, layout_.snapshot_memory_bytes);
  Abandon();
}

Status ArenaMapping::Map(int control_fd, int snapshot_fd) {
  Unmap();
  Status status = MapHostMemory("control bytes", control_fd, layout_.control_bytes, &control_);
  if (status.ok()) status = CheckPage();
  if (status.ok()) status = mapper_->Map(snapshot_fd, layout_.snapshot_memory_bytes, &snapshots_);
  if (!status.ok()) Unmap();
  return status;
}

Status ArenaMapping::CheckPage() const {
  const control_page::ControlPage& page = this->page();
  const uint64_t page_bytes = control_page::ControlPageBytes(layout_.rows());
  if (page.magic != control_page::kMagic) {
    return ArenaDiffers("control page magic", page.magic, control_page::kMagic);
  }
  if (page.segments != segments()) return ArenaDiffers("segments", page.segments, segments());
  if (page.slots != slots()) return ArenaDiffers("slots", page.slots, slots());
  if (page.page_bytes != page_bytes) return ArenaDiffers("page_bytes", page.page_bytes, page_bytes);
  return {};
}

}  // namespace weightmesh::client
