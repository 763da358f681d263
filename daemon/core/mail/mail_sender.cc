// Sends opaque *datagrams* to other replicas, from *slots* of memory that the trainer shares. The
// transports only know *pulls*, in which the receiver (the *reader*) asks for data. So readers ask
// in advance, and their requests are *held* here. Each datagram leaves as the answer to one of
// them, as far as congestion control allows.
//
// Each On returns whether this sender has taken the event, which may be for another mailbox.
#include "daemon/core/mail/mail_sender.h"

#include <utility>

namespace weightmesh {

// Sends each queued datagram for which its reader has a request waiting, and its *lane* has room. A
// lane is the send window of one bottleneck, such as this machine's link. lanes_ first recounts the
// datagrams in flight, and then admits new ones.
void MailSender::SendQueued() {
  if (queued_.empty()) return;
  const absl::Time now = context_->now();
  lanes_.BeginTurn(now);
  for (const auto& [id, send] : sends_) {
    if (MailPeer* reader = shared_.FindPeer(send.datagram.peer))
      lanes_.Count(&reader->lane_state, send.datagram.bytes, send.since);
  }
  for (const mail::Note& datagram : std::exchange(queued_, {})) {
    MailPeer* const reader = shared_.FindPeer(datagram.peer);
    if (reader == nullptr) {  // it has gone, so the datagram is dropped
      ReturnSlot(datagram);
      continue;
    }
    if (reader->held.empty() || !lanes_.Admit(&reader->lane_state, datagram.bytes)) {
      queued_.push_back(datagram);
      continue;
    }
    PullAnswer answer = AnswerTo(reader->held.front(), wire::Verdict::kData);
    answer.round = Round{datagram.bytes};  // the field carries the size
    reader->held.pop_front();
    const SendId id = context_->NewSendId();
    sends_.emplace(id, MailTransfer{datagram, answer.peer, now});
    // context_->link holds the statistics of the link to one daemon.
    context_->link(answer.peer).outbound.Begin(now, datagram.bytes);
    context_->link(answer.peer).PullOpened(now);  // only the sender can time a datagram
    context_->Emit(StartSend{answer, shared_.attach, SlotId{datagram.slot}, id, datagram.bytes});
  }
}

// Gives a send slot back to the trainer. The note's size tells it how large the next datagram to
// that reader should be.
void MailSender::ReturnSlot(mail::Note datagram) {
  datagram.kind = mail::Note::Kind::kSent;
  const MailPeer* const reader = shared_.FindPeer(datagram.peer);
  datagram.bytes =
      reader == nullptr ? 0 : static_cast<uint32_t>(lanes_.DatagramBytes(reader->lane_state));
  shared_.PassToTrainer(datagram);
}

// A peer asks for a datagram. Its request is held until there is one, provided that its slots are
// large enough.
bool MailSender::On(const PullRequested& event) {
  const PullRequest& request = event.request;
  if (shared_.replica == nullptr || request.source != shared_.replica->replica()) return false;
  MailPeer* const reader = shared_.FindPeer(request.reader.low);
  // In a request for a datagram, `round` is the size of the reader's slot.
  if (reader == nullptr || reader->node != request.peer ||
      Value(request.round) < shared_.slot_bytes) {
    return false;
  }
  // The oldest request gives way, which bounds the queue.
  if (reader->held.size() >= kMailPullsMax) {
    context_->Emit(AnswerPull{AnswerTo(reader->held.front(), wire::Verdict::kBusy)});
    reader->held.pop_front();
  }
  reader->held.push_back(request);
  reader->requested_at = context_->now();
  reader->paused_until = absl::InfinitePast();
  return true;
}

// A peer takes back a request that is held here.
bool MailSender::On(const PullCancelled& event) {
  const auto is_cancelled = [&](const PullRequest& held) {
    return held.request_id == event.request_id;
  };
  for (auto& [peer, reader] : shared_.peers) {
    if (reader.node == event.peer && std::erase_if(reader.held, is_cancelled) > 0) return true;
  }
  return false;
}

// Returns the slot of a datagram that was sent. One that has failed is queued again.
bool MailSender::On(const SendEnded& event) {
  const auto found = sends_.extract(event.send_id);
  if (found.empty()) return false;
  const auto& [datagram, node, since] = found.mapped();
  LinkStatistics& link = context_->link(node);
  link.outbound.End(context_->now(), datagram.bytes, event.sent);
  link.PullClosed(context_->now());
  MailPeer* const reader = shared_.FindPeer(datagram.peer);
  if (reader == nullptr || !event.sent) {
    queued_.push_front(datagram);
    return true;
  }
  link.bytes_sent += datagram.bytes;
  link.datagram_bytes_sent += datagram.bytes;
  link.pull_time_us.Add(absl::ToInt64Microseconds(context_->now() - since));
  ++link.sends_ended;
  shared_.replica->CountDatagram(reader->number, datagram.bytes, /*is_sent=*/true);
  // The time that it took adapts the send window.
  lanes_.Confirmed(&reader->lane_state, datagram.bytes, since, context_->now());
  ReturnSlot(datagram);
  return true;
}

// The open sends get the peer 0, so that they do not count for a later replica with the same id.
void MailSender::DropPeer(uint64_t peer, const MailPeer& reader) {
  for (const PullRequest& request : reader.held) {
    // If no data can reach that daemon, an answer is pointless.
    if (!context_->mesh().HasPath(request.peer, reader.session)) break;
    context_->Emit(AnswerPull{AnswerTo(request, wire::Verdict::kDead)});
  }
  for (auto& [id, send] : sends_) {
    if (send.datagram.peer == peer) send.datagram.peer = 0;
  }
}

void MailSender::CheckTimeouts(std::set<NodeId>* hung) {
  for (auto& [id, send] : sends_) send.CheckForHang(context_, hung);
}

}  // namespace weightmesh
