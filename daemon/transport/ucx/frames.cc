// UcxDataThread: sends and receives frames, and ends their pulls and sends.
#include <algorithm>
#include <cstring>
#include <optional>
#include <variant>
#include <vector>

#include "daemon/core/base/check.h"
#include "daemon/core/base/fair_share.h"
#include "daemon/transport/received_frame.h"
#include "daemon/transport/sent_frame.h"
#include "daemon/transport/ucx/data_thread.h"

namespace weightmesh {
namespace {

using wire::FrameType;
using wire::Verdict;

}  // namespace

// Sending.

void UcxDataThread::Fail(UcxEndpoint* endpoint, ucs_status_t status) {
  endpoint->failure.store(status);
  endpoint->any_failed->store(true);
}

UcxDataThread::FrameOut UcxDataThread::SendFrameBytes(UcxEndpoint* endpoint, FrameType type,
                                                      const void* bytes, size_t size,
                                                      uint32_t flags) {
  // Frames to a peer that does not read keep their slots. Such a peer may take only its fair share.
  size_t& to_peer = frames_to_[endpoint->node];
  if (!HasFairShare(to_peer, frames_open_, options_.frames_max)) return FrameOut::kNoRoom;
  FrameSlot* slot = frames_.Acquire();
  if (slot == nullptr) return FrameOut::kNoRoom;
  ++to_peer;
  ++frames_open_;
  slot->owner = this;
  slot->peer = endpoint->node;
  WEIGHTMESH_CHECK(size <= slot->bytes.size(), "a frame does not fit its slot");
  std::memcpy(slot->bytes.data(), bytes, size);
  ucp_request_param_t params{};
  params.op_attr_mask =
      UCP_OP_ATTR_FIELD_FLAGS | UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA;
  params.flags = flags;
  params.cb.send = OnFrameSent;
  params.user_data = slot;
  const ucs_status_ptr_t request = ucp_am_send_nbx(endpoint->handle, static_cast<unsigned>(type),
                                                   slot->bytes.data(), size, nullptr, 0, &params);
  if (UCS_PTR_IS_PTR(request)) return FrameOut::kLeft;
  ReleaseFrame(slot);
  if (!UCS_PTR_IS_ERR(request)) return FrameOut::kLeft;
  Fail(endpoint, UCS_PTR_STATUS(request));
  return FrameOut::kFailed;
}

void UcxDataThread::OnFrameSent(void* request, ucs_status_t, void* user_data) {
  auto* slot = static_cast<FrameSlot*>(user_data);
  slot->owner->ReleaseFrame(slot);  // after an error UCX also calls the endpoint's error handler
  ucp_request_free(request);
}

void UcxDataThread::ReleaseFrame(FrameSlot* slot) {
  const auto to_peer = frames_to_.find(slot->peer);
  if (--to_peer->second == 0) frames_to_.erase(to_peer);
  --frames_open_;
  frames_.Release(slot);
}

void UcxDataThread::SendRequest(const Link& link, PullSlot* pull) {
  const PullRequest& request = pull->request;
  const bool takes_push = request.takes_push && pull->landing.kind == MemoryKind::kHost;
  const auto header = MakeRequestFrame(link.peer.send_token, request, takes_push);
  // REPLY tells the source by which connection the request came (see OpenPaired).
  const FrameOut out =
      SendFrameBytes(pull->endpoint, FrameType::kPullRequest, &header, header.bytes(),
                     UCP_AM_SEND_FLAG_EAGER | UCP_AM_SEND_FLAG_REPLY);
  if (out == FrameOut::kLeft) return;
  EndPull(pull, out == FrameOut::kNoRoom ? PullEnd::kNoRoom : PullEnd::kFailed);
}

void UcxDataThread::SendCancel(const PullSlot& pull) {
  const auto link = links_.find(pull.request.peer);
  if (link == links_.end() || link->second.endpoint != pull.endpoint) return;
  wire::PullCancelFrame frame{};
  frame.header = MakeHeader(FrameType::kPullCancel, link->second.peer.send_token);
  frame.request_id = Value(pull.request.request_id);
  SendFrameBytes(pull.endpoint, FrameType::kPullCancel, &frame, sizeof frame);
}

void UcxDataThread::SendAnswer(const Link& link, UcxEndpoint* endpoint, const PullAnswer& answer) {
  const auto header = MakeAnswerFrame(link.peer.send_token, answer, 0);
  SendFrameBytes(endpoint, FrameType::kPullAnswer, &header, header.bytes());
}

void UcxDataThread::SendIdleClose(const Link& link) {
  const wire::IdleCloseFrame frame{MakeHeader(FrameType::kIdleClose, link.peer.send_token)};
  SendFrameBytes(link.endpoint, FrameType::kIdleClose, &frame, sizeof frame);
}

// Unless it pushes, sends by rendezvous even if the segment is small: so the reader accepts or
// declines before any data moves, and the source learns the result.
void UcxDataThread::SendData(const Link& link, SendSlot* send, const SendCommand& command,
                             ucp_mem_h memory) {
  PullAnswer answer = command.answer;
  answer.verdict = Verdict::kData;
  send->header = MakeAnswerFrame(link.peer.send_token, answer, command.data.bytes);
  const bool is_tcp = send->endpoint->lane.transport == "tcp";
  if (answer.takes_push && is_tcp && command.data.kind == MemoryKind::kHost) {
    return BeginPush(send, command.data, memory);
  }
  ucp_request_param_t params{};
  params.op_attr_mask = UCP_OP_ATTR_FIELD_FLAGS | UCP_OP_ATTR_FIELD_CALLBACK |
                        UCP_OP_ATTR_FIELD_USER_DATA | UCP_OP_ATTR_FIELD_MEMORY_TYPE |
                        UCP_OP_ATTR_FIELD_MEMH;
  params.flags = UCP_AM_SEND_FLAG_RNDV;
  params.cb.send = OnSent;
  params.user_data = send;
  params.memory_type = UcxMemoryType(command.data.kind);
  params.memh = memory;
  const ucs_status_ptr_t request = ucp_am_send_nbx(
      send->endpoint->handle, static_cast<unsigned>(FrameType::kPullAnswer), &send->header,
      send->header.bytes(), reinterpret_cast<const void*>(command.data.address), command.data.bytes,
      &params);
  if (UCS_PTR_IS_PTR(request)) return;
  if (UCS_PTR_IS_ERR(request)) Fail(send->endpoint, UCS_PTR_STATUS(request));
  EndSend(send, !UCS_PTR_IS_ERR(request));
}

void UcxDataThread::OnSent(void* request, ucs_status_t status, void* user_data) {
  auto* send = static_cast<SendSlot*>(user_data);
  if (status == UCS_OK)
    send->owner->MarkPathWorks(send->endpoint);  // the reader has received all data
  send->owner->EndSend(send, status == UCS_OK);
  ucp_request_free(request);
}

void UcxDataThread::EndSend(SendSlot* send, bool sent) {
  const SendId id = send->id;
  send->open = false;
  --send->endpoint->open_transfers;
  sends_.Release(send);
  sink_->OnSendEnded(id, sent);
}

// Receiving.

ucs_status_t UcxDataThread::Refuse(const Received& received, NodeId peer, FrameRefusal reason) {
  frames_refused_.fetch_add(1, std::memory_order_relaxed);
  sink_->OnFrameRefused(peer, reason);
  return received.rendezvous ? UCS_ERR_REJECTED : UCS_OK;
}

// The error tells UCX to decline a rendezvous; at the source the send then ends as not sent.
ucs_status_t UcxDataThread::Decline(const Received& received) {
  answers_unasked_.fetch_add(1, std::memory_order_relaxed);
  return received.rendezvous ? UCS_ERR_REJECTED : UCS_OK;
}

ucs_status_t UcxDataThread::OnFrame(void* argument, const void* header, size_t header_bytes,
                                    void* data, size_t data_bytes,
                                    const ucp_am_recv_param_t* param) {
  const auto* handler = static_cast<const FrameHandler*>(argument);
  UcxDataThread* self = handler->owner;
  const bool rendezvous = (param->recv_attr & UCP_AM_RECV_ATTR_FLAG_RNDV) != 0;
  const bool named = (param->recv_attr & UCP_AM_RECV_ATTR_FIELD_REPLY_EP) != 0;
  const Received received{header,     header_bytes, data,
                          data_bytes, rendezvous,   named ? param->reply_ep : nullptr};
  if (self->stopping_) return self->Decline(received);
  const std::optional<ReceivedFrame> frame =
      ReadFrame({handler->type, header, header_bytes, data_bytes, rendezvous});
  if (!frame.has_value()) return self->Refuse(received, {}, FrameRefusal::kMalformed);
  const std::optional<NodeId> peer = self->tokens_.Find(TokenOf(*frame));
  if (!peer.has_value()) return self->Refuse(received, {}, FrameRefusal::kUnknownToken);
  return std::visit([&](const auto& kind) { return self->Take(*peer, kind, received); }, *frame);
}

ucs_status_t UcxDataThread::Take(NodeId peer, const wire::PullRequestFrame& frame,
                                 const Received& received) {
  const auto link = links_.find(peer);
  if (link != links_.end() && link->second.draining) return UCS_OK;
  if (received.connection != nullptr) newest_connections_[peer] = received.connection;
  UcxEndpoint* const own = link == links_.end() ? nullptr : link->second.endpoint;
  if (own != nullptr && own->handle == received.connection) own->unpaired = false;
  PullRequest request = ToPullRequest(peer, frame);
  request.record = RecordBehind(frame, received.header, received.header_bytes);
  sink_->OnPullRequest(request);
  return UCS_OK;
}

ucs_status_t UcxDataThread::Take(NodeId peer, const wire::PullAnswerFrame& frame,
                                 const Received& received) {
  PullAnswer answer = ToPullAnswer(peer, frame);
  answer.record = RecordBehind(frame, received.header, received.header_bytes);
  const auto found = pulls_by_id_.find(answer.request_id);
  if (found == pulls_by_id_.end() || found->second->request.peer != peer ||
      found->second->receiving || found->second->push_id.has_value()) {
    return Decline(received);
  }
  PullSlot* pull = found->second;
  pull->endpoint->answered = true;
  MarkPathWorks(pull->endpoint);
  const bool with_data = answer.verdict == Verdict::kData;
  if (with_data) pull->landing.bytes = BytesDue(answer, pull->request, pull->landing.bytes);
  if (!Fits(answer, pull->request) || (with_data && received.data_bytes != pull->landing.bytes)) {
    if (with_data) EndPull(pull, PullEnd::kFailed);
    return Refuse(received, peer, FrameRefusal::kUnfitting);
  }
  if (with_data) return Receive(pull, answer, received);
  if (!IsFinal(answer.verdict) && ++pull->waits >= kAnswersPerPullMax) {
    return Refuse(received, peer, FrameRefusal::kTooMany);
  }
  sink_->OnPullAnswer(answer);
  if (IsFinal(answer.verdict)) EndPull(pull, PullEnd::kNoData);
  return UCS_OK;
}

ucs_status_t UcxDataThread::Take(NodeId peer, const wire::PullCancelFrame& frame, const Received&) {
  sink_->OnPullCancel(peer, RequestId{frame.request_id});
  return UCS_OK;
}

ucs_status_t UcxDataThread::Take(NodeId peer, const wire::IdleCloseFrame&, const Received&) {
  const auto link = links_.find(peer);
  if (link != links_.end() && link->second.endpoint != nullptr) {
    link->second.endpoint->peer_closes = true;
  }
  return UCS_OK;
}

ucs_status_t UcxDataThread::Receive(PullSlot* pull, const PullAnswer& answer,
                                    const Received& received) {
  sink_->OnPullAnswer(answer);
  pull->receiving = true;
  ucp_request_param_t params{};
  params.op_attr_mask = UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA |
                        UCP_OP_ATTR_FIELD_MEMORY_TYPE | UCP_OP_ATTR_FIELD_MEMH |
                        UCP_OP_ATTR_FLAG_NO_IMM_CMPL;
  params.cb.recv_am = OnReceived;
  params.user_data = pull;
  params.memory_type = UcxMemoryType(pull->landing.kind);
  params.memh = pull->memory;
  const ucs_status_ptr_t request = ucp_am_recv_data_nbx(
      worker_->handle(), received.data, reinterpret_cast<void*>(pull->landing.address),
      pull->landing.bytes, &params);
  if (UCS_PTR_IS_ERR(request)) EndPull(pull, PullEnd::kFailed);
  return UCS_INPROGRESS;  // UCX owns the descriptor from now on, even after an error
}

void UcxDataThread::OnReceived(void* request, ucs_status_t status, size_t bytes, void* user_data) {
  auto* pull = static_cast<PullSlot*>(user_data);
  const bool landed =
      status == UCS_OK && bytes == pull->landing.bytes && pull->owner->MakeVisible(pull->landing);
  pull->owner->EndPull(pull, landed ? PullEnd::kLanded : PullEnd::kFailed);
  ucp_request_free(request);
}

bool UcxDataThread::MakeVisible(const MemoryRegion& landing) {
  const absl::Status visible = remote_writes_.Await(landing);
  if (visible.ok()) return true;
  if (visible.message() != gpu_failure_ && options_.on_gpu_failed) {
    gpu_failure_ = std::string(visible.message());
    options_.on_gpu_failed(gpu_failure_);
  }
  return false;
}

void UcxDataThread::EndPull(PullSlot* pull, PullEnd end) {
  const RequestId id = pull->request.request_id;
  if (pull->push_id.has_value())
    ReplyToPush(pull->request.peer, id, *pull->push_id, end == PullEnd::kLanded);
  --pull->endpoint->open_transfers;
  pulls_by_id_.erase(id);
  pulls_.Release(pull);
  sink_->OnPullEnded(id, end);
}

void UcxDataThread::EndWaitingPulls(const UcxEndpoint* endpoint) {
  std::vector<PullSlot*> asked;
  for (const auto& [id, pull] : pulls_by_id_) {
    if (pull->endpoint == endpoint && !pull->receiving) asked.push_back(pull);
  }
  std::sort(asked.begin(), asked.end(), [](const PullSlot* a, const PullSlot* b) {
    return a->request.request_id < b->request.request_id;
  });
  for (PullSlot* pull : asked) EndPull(pull, PullEnd::kFailed);
}

}  // namespace weightmesh
