// How many transfers go to a peer at once, and what happens if one does not end.
#include "daemon/core/source/transfers.h"

#include <algorithm>
#include <set>

namespace weightmesh {

Transfers::Transfers(AttachId attach, const Run* run, StepContext* context, uint32_t per_peer_max,
                     size_t queued_max)
    : attach_(attach),
      run_(run),
      context_(context),
      per_peer_max_(per_peer_max),
      queued_max_(queued_max),
      patience_(2 * run->config().round_deadline) {}

bool Transfers::HasRoom(NodeId peer) const {
  const auto found = peers_.find(peer);
  return found == peers_.end() || found->second.queue.size() < queued_max_;
}

// The reader's window sets the pace, so this one is wider. It holds back a reader that asks for
// everything at once: a transfer that has begun cannot be cancelled.
bool Transfers::MayStart(const Peer& peer, const Transfer& transfer) const {
  if (peer.under_way < per_peer_max_) return true;
  if (peer.under_way >= kSendsInWindowMax) return false;
  const uint64_t bytes = peer.bytes_under_way + transfer.bytes;
  const NodeId node = transfer.request.peer;
  return bytes <= kWindowBytesMin ||
         bytes <= context_->link(node).outbound.WindowBytes(2 * context_->LeastRoundTrip(node));
}

bool Transfers::Add(const Transfer& transfer) {
  Peer& peer = peers_[transfer.request.peer];
  const bool starts = peer.queue.empty() && MayStart(peer, transfer);
  if (starts) {
    Start(&peer, transfer);
  } else {
    peer.queue.push_back(transfer);
  }
  return starts;
}

void Transfers::Start(Peer* peer, const Transfer& transfer) {
  ++peer->under_way;
  peer->bytes_under_way += transfer.bytes;
  const SendId id = context_->OpenSend(attach_);
  context_->link(transfer.request.peer).outbound.Begin(context_->now(), transfer.bytes);
  Send& send = sends_[id] = Send{transfer, peer, context_->now(), patience_};
  send.transfer.started_at = context_->now();
  next_deadline_ = std::min(next_deadline_, context_->now() + patience_);
  PullAnswer answer = AnswerTo(transfer.request, wire::Verdict::kData);
  answer.round = transfer.round;
  answer.record = transfer.record;
  answer.newest_round = run_->newest_round();
  context_->Emit(StartSend{answer, attach_, transfer.slot, id});
}

std::optional<Transfer> Transfers::End(SendId id, bool sent) {
  const auto found = sends_.find(id);
  if (found == sends_.end()) return std::nullopt;
  Peer* peer = found->second.peer;
  std::optional<Transfer> ended = found->second.transfer;
  LinkStatistics& link = context_->link(ended->request.peer);
  link.outbound.End(context_->now(), ended->bytes, sent);
  if (sent) {
    link.bytes_sent += ended->bytes;
    ++link.sends_ended;
  }
  sends_.erase(found);
  --peer->under_way;
  peer->bytes_under_way -= ended->bytes;
  while (!peer->queue.empty() && MayStart(*peer, peer->queue.front())) {
    const Transfer next = peer->queue.front();
    peer->queue.pop_front();
    Start(peer, next);
  }
  return ended;
}

std::optional<Transfer> Transfers::CancelQueued(NodeId peer, RequestId request_id) {
  const auto found = peers_.find(peer);
  if (found == peers_.end()) return std::nullopt;
  return found->second.queue.Take(peer, request_id);
}

std::vector<Transfer> Transfers::CancelAllQueued() {
  std::vector<Transfer> cancelled;
  for (auto& [id, peer] : peers_) {
    peer.queue.EraseIf([&cancelled](const Transfer& transfer) {
      cancelled.push_back(transfer);
      return true;
    });
  }
  return cancelled;
}

void Transfers::Forget(NodeId peer) {
  const auto found = peers_.find(peer);
  if (found == peers_.end()) return;
  if (found->second.under_way == 0 && found->second.queue.empty()) peers_.erase(found);
}

// A transfer that takes two deadlines, and longer than its link explains, never ends by itself. It
// would keep its slot from the trainer, and in the end the arena from being freed.
void Transfers::Tick() {
  next_deadline_ = absl::InfiniteFuture();
  std::set<NodeId> stuck;
  for (auto& [id, send] : sends_) {
    const NodeId peer = send.transfer.request.peer;
    send.patience = std::max(send.patience, context_->LinkPatience(peer));
    if (context_->now() - send.waited_from >= send.patience) {
      send.waited_from = context_->now();
      stuck.insert(peer);
    }
    next_deadline_ =
        std::min({next_deadline_, send.waited_from + send.patience, context_->now() + patience_});
  }
  for (NodeId peer : stuck) context_->CutLink(peer);
}

}  // namespace weightmesh
