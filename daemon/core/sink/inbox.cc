// Which buffer a pull may use.
#include "daemon/core/sink/inbox.h"

#include <algorithm>

namespace weightmesh {

std::optional<uint32_t> Inbox::Open(uint32_t row, NodeId peer) {
  for (uint32_t k = 0; k < buffers_[row].size(); ++k) {
    Buffer& buffer = buffers_[row][k];
    if (buffer.state != State::kFree) continue;
    buffer.state = State::kOpen;
    buffer.peer = peer;
    ++open_;
    return k;
  }
  return std::nullopt;
}

bool Inbox::IsOpen(uint32_t row, uint32_t buffer) const {
  return buffers_[row][buffer].state == State::kOpen;
}

void Inbox::Quarantine(uint32_t row, uint32_t buffer, absl::Time now) {
  buffers_[row][buffer].state = State::kQuarantine;
  buffers_[row][buffer].quarantined_at = now;
  --open_;
  ++quarantined_;
}

Inbox::Closed Inbox::Close(uint32_t row, uint32_t index, bool landed) {
  Buffer& buffer = buffers_[row][index];
  const bool was_open = buffer.state == State::kOpen;
  --(was_open ? open_ : quarantined_);
  buffer.state = was_open && landed ? State::kLanded : State::kFree;
  return {buffer.peer, was_open};
}

void Inbox::Free(uint32_t row, uint32_t buffer) { buffers_[row][buffer].state = State::kFree; }

std::set<NodeId> Inbox::FindStuck(absl::Time now, Patience patience) {
  std::set<NodeId> stuck;
  if (quarantined_ == 0) return stuck;
  for (auto& of_row : buffers_) {
    for (Buffer& buffer : of_row) {
      if (buffer.state != State::kQuarantine) continue;
      if (now - buffer.quarantined_at < patience(buffer.peer)) continue;
      buffer.quarantined_at = now;
      stuck.insert(buffer.peer);
    }
  }
  return stuck;
}

absl::Time Inbox::NextStuck(Patience patience) const {
  absl::Time next = absl::InfiniteFuture();
  if (quarantined_ == 0) return next;
  for (const auto& of_row : buffers_) {
    for (const Buffer& buffer : of_row) {
      if (buffer.state == State::kQuarantine) {
        next = std::min(next, buffer.quarantined_at + patience(buffer.peer));
      }
    }
  }
  return next;
}

}  // namespace weightmesh
