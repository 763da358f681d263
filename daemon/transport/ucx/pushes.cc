// The part of UcxDataThread, the thread that drives a UCX worker, that moves weights over TCP. A
// *reader* has sent a *pull*, a request for a *segment* (a slice of the model). Its *source* then
// *pushes* the segment in pieces, each an active message with its offset. The reader copies each
// piece out of UCX's buffer, as UCX itself does in a rendezvous over TCP. It ends the push with a
// *reply*, which says whether all has arrived.
//
// UCX is given only one piece for each endpoint at a time. So other requests and answers overtake
// the segments that wait here, and a push that its reader has cancelled stops.
//
// At the source a push goes from BeginPush through SendPiece and OnPieceSent for each piece, to
// EndPush at the reply or a failure. EndSend then reports the result, and frees its SendSlot.
// pushes_ has the sends with pieces left, the oldest first. An *endpoint* is the connection to one
// peer, whose `pushes` counts its entries there. has_piece, of an endpoint and of a push, says that
// UCX still reads a piece. At the reader a pull's `landing` is the memory for its data, and its
// push_id is set once that has begun. Every frame carries the *token* that its receiver has given
// out. `record` is the sender's training step, which travels with the data.
#include <algorithm>
#include <cstring>

#include "daemon/transport/received_frame.h"
#include "daemon/transport/sent_frame.h"
#include "daemon/transport/ucx/data_thread.h"

namespace weightmesh {
namespace {

// With its headers a piece fits UCX's smallest receive buffer for TCP, 64 KiB, so UCX need not
// reassemble it.
constexpr uint64_t kPieceBytes = uint64_t{63} << 10;
// After this many pieces the thread polls for incoming frames.
constexpr int kPiecesPerTurn = 16;

}  // namespace

// --- the source ---

// Queues a push, whose id is the index of its slot. If other data goes first, an empty piece tells
// the reader at once that the transfer has begun.
void UcxDataThread::BeginPush(SendSlot* send, const MemoryRegion& data, ucp_mem_h memory) {
  const auto push_id = static_cast<uint64_t>(send - sends_.slots().data());
  const wire::PushFrame frame{.answer = send->header.frame, .offset = 0, .push_id = push_id};
  Push& push = send->push.emplace(
      Push{.header = {frame, send->header.record}, .data = data, .memory = memory});
  push.header.frame.answer.header.type = static_cast<uint16_t>(wire::FrameType::kPush);
  UcxEndpoint* endpoint = send->endpoint;
  const bool must_wait = endpoint->pushes > 0 || endpoint->has_piece;
  ++endpoint->pushes;
  pushes_.push_back(send);
  if (!must_wait) return SendPiece(send);
  SendFrameBytes(endpoint, wire::FrameType::kPush, &push.header, push.header.bytes());
}

// Called in each turn of the thread. Sends the queued replies, and the next pieces for the
// endpoints that are free. Returns whether there was any work.
bool UcxDataThread::ContinuePushes() {
  const bool replies = !push_replies_.empty();
  for (auto& [peer, frame] : push_replies_) {
    const auto link = links_.find(peer);
    if (link == links_.end() || link->second.endpoint == nullptr) continue;
    frame.header.token = link->second.peer.send_token;
    SendFrameBytes(link->second.endpoint, wire::FrameType::kPushEnd, &frame, sizeof frame);
  }
  push_replies_.clear();
  int pieces = 0;
  for (size_t next = 0; next < pushes_.size() && pieces < kPiecesPerTurn;) {
    const UcxEndpoint& endpoint = *pushes_[next]->endpoint;
    // The endpoint is busy, or has failed. A failed one's pushes end in EndPushes.
    if (endpoint.has_piece || endpoint.failure.load() != UCS_OK) {
      ++next;
    } else {
      SendPiece(pushes_[next]);  // its last piece takes it out of pushes_
      ++pieces;
    }
  }
  return replies || pieces > 0;
}

// Hands UCX the next piece of a push.
void UcxDataThread::SendPiece(SendSlot* send) {
  Push& push = *send->push;
  const uint64_t bytes = std::min(kPieceBytes, push.data.bytes - push.pushed_bytes);
  push.header.frame.offset = push.pushed_bytes;
  push.pushed_bytes += bytes;
  if (push.pushed_bytes == push.data.bytes) {  // this is its last piece
    send->endpoint->pushes -= std::erase(pushes_, send);
  }
  ucp_request_param_t params{};
  params.op_attr_mask = UCP_OP_ATTR_FIELD_FLAGS | UCP_OP_ATTR_FIELD_CALLBACK |
                        UCP_OP_ATTR_FIELD_USER_DATA | UCP_OP_ATTR_FIELD_MEMORY_TYPE |
                        UCP_OP_ATTR_FIELD_MEMH;
  params.flags = UCP_AM_SEND_FLAG_EAGER;
  params.cb.send = OnPieceSent;
  params.user_data = send;
  params.memory_type = UCS_MEMORY_TYPE_HOST;
  params.memh = push.memory;
  ucs_status_ptr_t request = ucp_am_send_nbx(
      send->endpoint->handle, static_cast<unsigned>(wire::FrameType::kPush), &push.header,
      push.header.bytes(), HostBytes(push.data).data() + push.header.frame.offset, bytes, &params);
  // A pointer means that UCX still reads the piece, and will call OnPieceSent.
  push.has_piece = send->endpoint->has_piece = UCS_PTR_IS_PTR(request);
  if (UCS_PTR_IS_ERR(request)) Fail(send->endpoint, UCS_PTR_STATUS(request));
}

void UcxDataThread::OnPieceSent(void* request, ucs_status_t status, void* slot) {
  auto* send = static_cast<SendSlot*>(slot);
  send->push->has_piece = send->endpoint->has_piece = false;
  if (status != UCS_OK) Fail(send->endpoint, status);
  // The push may have ended meanwhile. Its memory is free only now.
  if (send->push->sent.has_value()) send->owner->EndSend(send, *send->push->sent);
  ucp_request_free(request);
}

// The reader's reply. It is ignored unless it matches an open push to that peer.
ucs_status_t UcxDataThread::Take(NodeId peer, const wire::PushEndFrame& frame,
                                 const Received& /*received*/) {
  if (frame.push_id >= sends_.slots().size()) return UCS_OK;
  SendSlot* send = &sends_.slots()[frame.push_id];
  if (!send->open || !send->push.has_value()) return UCS_OK;
  if (send->endpoint->node != peer || send->header.frame.request_id != frame.request_id)
    return UCS_OK;
  const bool sent = frame.landed == 1 && send->push->pushed_bytes == send->push->data.bytes;
  if (sent) MarkPathWorks(send->endpoint);
  EndPush(send, sent);
  return UCS_OK;
}

// Stops a push. Its end is reported at once, or when UCX has let go of its last piece.
void UcxDataThread::EndPush(SendSlot* send, bool sent) {
  send->endpoint->pushes -= std::erase(pushes_, send);
  send->push->sent = sent;
  if (!send->push->has_piece) EndSend(send, sent);
}

// Fails all pushes of an endpoint.
void UcxDataThread::EndPushes(const UcxEndpoint* endpoint) {
  for (SendSlot& send : sends_.slots()) {
    if (send.open && send.endpoint == endpoint && send.push.has_value())
      EndPush(&send, /*sent=*/false);
  }
}

// --- the reader ---

// A piece has arrived. The first one binds the pull to that push. The pieces must come in order,
// and have the expected size in all.
ucs_status_t UcxDataThread::Take(NodeId peer, const wire::PushFrame& frame,
                                 const Received& received) {
  PullAnswer answer = ToPullAnswer(peer, frame.answer);
  answer.record = RecordBehind(frame, received.header, received.header_bytes);
  const auto found = pulls_by_id_.find(answer.request_id);
  PullSlot* pull = found == pulls_by_id_.end() ? nullptr : found->second;
  // `receiving` means that the data already comes by a rendezvous.
  const bool is_wanted = pull != nullptr && pull->request.peer == peer && !pull->receiving &&
                         pull->push_id.value_or(frame.push_id) == frame.push_id;
  if (!is_wanted) {
    if (frame.offset > 0) return UCS_OK;  // it was declined at its first piece
    ReplyToPush(peer, answer.request_id, frame.push_id, /*landed=*/false);
    return Decline(received);  // counts it, and lets UCX drop the data
  }
  const bool begins = !pull->push_id.has_value();
  pull->push_id = frame.push_id;
  // The size of a model update (a *datagram*) is known only now. That of a segment stays as it is.
  if (begins) pull->landing.bytes = BytesDue(answer, pull->request, pull->landing.bytes);
  // Fits: the answer matches the request, and names a round that it accepts.
  if (!Fits(answer, pull->request) || pull->landing.kind != MemoryKind::kHost ||
      frame.answer.bytes != pull->landing.bytes || frame.offset != pull->pushed_bytes) {
    EndPull(pull, PullEnd::kFailed);
    return Refuse(received, peer, FrameRefusal::kUnfitting);
  }
  if (begins) {
    pull->endpoint->answered = true;
    MarkPathWorks(pull->endpoint);
    sink_->OnPullAnswer(answer);
  }
  if (received.data_bytes > 0) {
    std::memcpy(HostBytes(pull->landing).data() + frame.offset, received.data, received.data_bytes);
  }
  pull->pushed_bytes += received.data_bytes;
  if (pull->pushed_bytes == pull->landing.bytes) EndPull(pull, PullEnd::kLanded);
  return UCS_OK;
}

// Queues a reply for ContinuePushes, which adds the link's token. It must not be sent from within
// UCX's callback, because a failed send would close the connection under that.
void UcxDataThread::ReplyToPush(NodeId peer, RequestId request_id, uint64_t push_id, bool landed) {
  const wire::FrameHeader header = MakeHeader(wire::FrameType::kPushEnd, /*token=*/0);
  push_replies_.emplace_back(
      peer, wire::PushEndFrame{header, Value(request_id), push_id, landed ? 1U : 0U});
}

}  // namespace weightmesh
