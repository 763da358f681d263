// Queues a replica's outgoing sync messages for each peer, and packs them into datagrams, oldest
// first. The protocol calls Post. The network thread calls Take with a *ticket* that identifies the
// datagram, and Sent with the same ticket when the datagram has arrived or is lost.
//
// The model is synced in slices called *segments*. Messages that carry a segment's values (those
// with a CodeOf) are large, so each counts as *unsent* from Post until Sent. Callers check that
// count to avoid sending the same values twice.
#include "client/src/sync/global/state/outbox.h"

#include "proto/invariant.h"

namespace weightmesh::client::global {

// A full queue drops the message, which the protocol then repairs like a loss in the network. The
// running total posted_bytes_ also serves as the message's sequence number.
void Outbox::Post(PeerId to, Message message) {
  Queue& queue = queues_[to];
  if (queue.messages.size() >= queued_max_) return;
  if (CodeOf(message) != nullptr) ++queue.unsent[SegmentOf(message)];
  queue.bytes += BytesMax(message);
  posted_bytes_ += BytesMax(message);
  queue.messages.emplace_back(posted_bytes_, std::move(message));
}

// The sequence number 0 makes the message older than all others, so it leaves first.
void Outbox::PostFirst(PeerId to, const HelloMessage& message) {
  Queue& queue = queues_[to];
  if (queue.messages.size() >= queued_max_) return;
  queue.bytes += BytesMax(message);
  queue.messages.emplace_front(0, message);
}

// Removes the obsolete messages among those that have not left yet.
void Outbox::Withdraw(PeerId to, const std::function<bool(const Message&)>& is_obsolete) {
  const auto found = queues_.find(to);
  if (found == queues_.end()) return;
  Queue& queue = found->second;
  std::erase_if(queue.messages, [&](const auto& each) {
    const Message& message = each.second;
    if (!is_obsolete(message)) return false;
    queue.bytes -= BytesMax(message);
    if (CodeOf(message) != nullptr) {
      const uint32_t segment = SegmentOf(message);
      if (--queue.unsent[segment] == 0) queue.unsent.erase(segment);
    }
    return true;
  });
  if (queue.datagrams.empty() && queue.messages.empty()) queues_.erase(found);
}

// Among the peers that may get a datagram now, picks the one whose first message is oldest. The
// datagram takes as many of its messages as fit, but at least one.
std::optional<std::pair<PeerId, Datagram>> Outbox::Take(uint32_t ticket, const Limits& limits) {
  Queue* oldest = nullptr;
  PeerId to = 0;
  for (auto& [peer, queue] : queues_) {
    if (queue.messages.empty() || queue.datagrams.size() >= limits.datagrams) continue;
    if (limits.wants_full && queue.bytes < limits.bytes(peer)) continue;
    if (oldest != nullptr && oldest->messages.front().first < queue.messages.front().first)
      continue;
    oldest = &queue;
    to = peer;
  }
  if (oldest == nullptr) return std::nullopt;
  tickets_[ticket] = to;
  std::vector<uint32_t>& segments = oldest->datagrams[ticket];
  Datagram datagram;
  size_t bytes = kDatagramHeaderBytes;
  while (!oldest->messages.empty()) {
    Message& message = oldest->messages.front().second;
    bytes += BytesMax(message);
    if (bytes > limits.bytes(to) && !datagram.messages.empty()) break;
    oldest->bytes -= BytesMax(message);
    if (CodeOf(message) != nullptr) segments.push_back(SegmentOf(message));
    datagram.messages.push_back(std::move(message));
    oldest->messages.pop_front();
  }
  WEIGHTMESH_INVARIANT(oldest->messages.empty() == (oldest->bytes == 0));
  return std::pair(to, std::move(datagram));
}

// The datagram is no longer in flight, so its values stop counting as unsent.
void Outbox::Sent(uint32_t ticket) {
  const auto to = tickets_.extract(ticket);
  const auto found = to.empty() ? queues_.end() : queues_.find(to.mapped());
  if (found == queues_.end()) return;  // the peer has left meanwhile
  Queue& queue = found->second;
  for (const uint32_t segment : queue.datagrams[ticket]) {
    if (--queue.unsent[segment] == 0) queue.unsent.erase(segment);
  }
  queue.datagrams.erase(ticket);
  if (queue.datagrams.empty() && queue.messages.empty()) queues_.erase(found);
}

uint32_t Outbox::Unsent(PeerId to, uint32_t segment) const {
  const auto queue = queues_.find(to);
  if (queue == queues_.end()) return 0;
  const auto found = queue->second.unsent.find(segment);
  return found == queue->second.unsent.end() ? 0 : found->second;
}

}  // namespace weightmesh::client::global
