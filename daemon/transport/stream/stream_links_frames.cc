// The protocol of the *stream transport*, which moves weights between daemons over *pipes*
// (bidirectional gRPC streams). An *end* is this daemon's side of a pipe, and stream_links.cc
// manages those. The messages are the *frames* of proto/wire.h:
//
//   reader -> source   PullRequest   asks for a *segment*, a slice of the model
//   source -> reader   PullAnswer    it must wait, or cannot have it
//   source -> reader   Push          one piece of the data, with its offset; as many as needed
//   reader -> source   PushEnd       the *reply*: all has arrived (*landed*), or it is not wanted
//   reader -> source   PullCancel    withdraws a request
//
// A *datagram*, an update of a global model, travels like a segment. Frames carry a *token*, the
// secret that their receiver has given out. The end of each pull and each send is reported to sink_
// exactly once.
//
// The reader calls Pull, and perhaps Cancel. The source's sink_, the rest of the daemon, hears of
// the request, and calls Answer or Send. OnFrame handles each received frame. Frames are queued,
// and at the end of its turn the owner's thread flushes the pipes in written_. It flushes those in
// replying_ once the sink has made its next requests. The state is:
//
// - A *link* is all that concerns one other daemon. UsableLink is null once it is disconnected. Its
//   `own` lists the pipes that this daemon has dialed, and EndForPull picks or dials one. Its
//   `count` finds by measurement how many of them fill the link. MarkCarried notes that it works.
// - An end counts its open pulls and sends in `transfers`, and `pushes` lists its sends with pieces
//   left. A *retired* end takes no new transfers, and closes after its last one.
// - pulls_ has the open pulls. A pull's push_id is set once its data has begun.
// - sends_ has the open sends, by push_id, until their reply comes.
// - requests_ has the pipe of each open request of a peer. EndForAnswer returns that pipe, or else
//   another one to that peer.
#include <algorithm>
#include <cstring>
#include <variant>

#include "daemon/core/base/check.h"
#include "daemon/transport/received_frame.h"
#include "daemon/transport/sent_frame.h"
#include "daemon/transport/stream/stream_links.h"

namespace weightmesh {
namespace {

// A segment is sent in pieces of this size. Smaller ones cost more gRPC messages, and larger ones
// delay the frames behind them.
constexpr uint64_t kStreamPieceBytes = uint64_t{192} << 10;
// A link's first segment is announced ahead of its data if it is at least this large; see Send.
constexpr uint64_t kAnnouncedBytesMin = uint64_t{32} << 10;

// How many bytes may be queued in a pipe whose open sends have `sending` bytes. The queue leaves as
// one gRPC message, and large messages cost less. But answers cannot overtake it. And a reader asks
// for more only when a whole message has come, so half is left for a second one.
uint64_t QueuedBytesMax(uint64_t sending) {
  return std::clamp<uint64_t>(sending / 2, kPipeRoomBytes, 2 * kStreamPieceBytes);
}

MemoryRegion RegionOf(absl::string_view bytes) {
  return HostRegion({reinterpret_cast<const std::byte*>(bytes.data()), bytes.size()});
}

// Parses the frame's head. Nullopt if it is malformed.
std::optional<ReceivedFrame> ReadPipeFrame(const PipeFrame& frame) {
  wire::FrameHeader header{};
  if (frame.head.size() < sizeof header) return std::nullopt;
  std::memcpy(&header, frame.head.data(), sizeof header);
  return ReadFrame({static_cast<wire::FrameType>(header.type), frame.head.data(), frame.head.size(),
                    frame.data.size(), /*rendezvous=*/false});
}

// The record of the sender's training step, which may follow the frame in the head.
template <typename Frame>
StepRecord RecordIn(const Frame& frame, const PipeFrame& whole) {
  return RecordBehind(frame, whole.head.data(), whole.head.size());
}

}  // namespace

// --- sending ---

// Queues a frame without causing a flush. If the peer has long stopped reading, the frame is
// dropped, and the pipe is woken in order to be broken off.
void StreamLinks::Queue(End* end, const void* head, size_t head_bytes, absl::string_view data) {
  if (end->pipe->unsent_bytes() <= options_.unsent_bytes_max) {
    end->pipe->Write({static_cast<const char*>(head), head_bytes}, {&data, 1});
  } else if (!std::exchange(end->is_overrun, true)) {
    observer_.Wake(end->id);
  }
}

void StreamLinks::Write(End* end, const void* head, size_t head_bytes, absl::string_view data) {
  Queue(end, head, head_bytes, data);
  written_.insert(end->id);
}

// Requests a segment, which is to be written to `landing`.
void StreamLinks::Pull(const PullRequest& request, const MemoryRegion& landing) {
  Link* link = UsableLink(request.peer);
  if (link == nullptr) return sink_.OnPullEnded(request.request_id, PullEnd::kFailed);
  if (pulls_.size() >= options_.pulls_max) {
    return sink_.OnPullEnded(request.request_id, PullEnd::kNoRoom);
  }
  End* end = EndForPull(link);
  const auto [pull, is_new] =
      pulls_.emplace(request.request_id, OpenPull{request, landing, end->id});
  WEIGHTMESH_CHECK(is_new, "a request id was used twice");
  // A parked request may stay open for long, so it does not count in the link's rate until its data
  // begins (see SetExpected).
  SetExpected(&pull->second, !IsParked(request));
  ++end->transfers;
  const auto frame = MakeRequestFrame(link->peer.send_token, request, /*takes_push=*/true);
  Write(end, &frame, frame.bytes());
}

// The source is told, unless its data has begun. Then EndPull's reply stops it.
void StreamLinks::Cancel(RequestId request_id) {
  const auto found = pulls_.find(request_id);
  if (found == pulls_.end()) return;
  const auto link = links_.find(found->second.request.peer);
  if (link != links_.end() && !found->second.push_id.has_value()) {
    const wire::PullCancelFrame frame{
        MakeHeader(wire::FrameType::kPullCancel, link->second.peer.send_token), Value(request_id)};
    Write(FindEnd(found->second.pipe), &frame, sizeof frame);
  }
  EndPull(request_id, PullEnd::kCancelled);
}

// Answers a request without data. A *final* verdict ends it, and any other tells the reader to
// wait.
void StreamLinks::Answer(const PullAnswer& answer) {
  Link* link = UsableLink(answer.peer);
  if (link == nullptr) return;
  const auto frame = MakeAnswerFrame(link->peer.send_token, answer, /*data_bytes=*/0);
  Write(EndForAnswer(link, answer.request_id, IsFinal(answer.verdict)), &frame, frame.bytes());
}

// Answers a request with data. Its pieces leave as the pipe has room, after those of earlier sends.
void StreamLinks::Send(const PullAnswer& answer, const MemoryRegion& data, SendId send_id) {
  Link* link = UsableLink(answer.peer);
  if (link == nullptr || sends_.size() >= options_.sends_max) {
    return sink_.OnSendEnded(send_id, /*sent=*/false);
  }
  const auto request = requests_.find(std::pair(answer.peer, answer.request_id));
  const bool is_datagram = request != requests_.end() && request->second.is_for_datagram;
  End* end = EndForAnswer(link, answer.request_id, /*is_last=*/true);
  const uint64_t push_id = ++last_push_id_;
  // Each piece begins with this header: the answer, the piece's offset, and the push's id.
  wire::PushFrame push{.answer = MakeAnswerFrame(link->peer.send_token, answer, data.bytes).frame,
                       .offset = 0,
                       .push_id = push_id};
  push.answer.header.type = static_cast<uint16_t>(wire::FrameType::kPush);
  push.answer.verdict = static_cast<uint32_t>(wire::Verdict::kData);
  const OpenSend& send = sends_[push_id] =
      OpenSend{send_id, end->id, {push, answer.record}, data, is_datagram};
  ++end->transfers;
  end->sending_bytes += data.bytes;
  // The reader measures the link from the first piece on. If the data cannot leave now, an empty
  // piece *announces* it. A link's first segment is announced in a message of its own if it is
  // large, because the link would look very fast if that segment began and ended in one message.
  const bool is_large_first = !link->has_sent && data.bytes >= kAnnouncedBytesMin;
  link->has_sent = true;
  const bool must_wait =
      !end->pushes.empty() || end->pipe->unsent_bytes() >= QueuedBytesMax(end->sending_bytes);
  if (is_large_first || must_wait) Write(end, &send.header, send.header.bytes());
  if (is_large_first) end->pipe->Flush();
  end->pushes.push_back(push_id);
  ContinuePushes(end);
}

// Writes pieces of the oldest sends, until the pipe's queue is full.
void StreamLinks::ContinuePushes(End* end) {
  while (!end->pushes.empty()) {
    const uint64_t push_id = end->pushes.front();
    OpenSend& send = sends_.at(push_id);
    // A datagram has a size that suits the link, so its pieces all leave in one message.
    const bool is_mid_datagram = send.is_datagram && send.pushed_bytes > 0;
    if (!is_mid_datagram && end->pipe->unsent_bytes() >= QueuedBytesMax(end->sending_bytes)) return;
    const uint64_t bytes = std::min(kStreamPieceBytes, send.data.bytes - send.pushed_bytes);
    const std::optional<absl::string_view> piece =
        OnHost(PartOf(send.data, send.pushed_bytes, bytes));
    if (!piece.has_value()) {
      // The copy from the GPU has failed. The reader would wait for the rest, so an impossible
      // offset makes it end the pull.
      send.header.frame.offset = send.data.bytes;
      Write(end, &send.header, send.header.bytes());
      EndSend(push_id, /*sent=*/false);
      continue;
    }
    send.header.frame.offset = send.pushed_bytes;
    send.pushed_bytes += bytes;
    if (send.pushed_bytes == send.data.bytes) end->pushes.pop_front();
    Write(end, &send.header, send.header.bytes(), *piece);
  }
}

// The piece's bytes in host memory, valid until the next call. Nullopt if a GPU fails.
std::optional<absl::string_view> StreamLinks::OnHost(const MemoryRegion& piece) {
  if (piece.kind == MemoryKind::kHost) {
    return absl::string_view(reinterpret_cast<const char*>(HostBytes(piece).data()), piece.bytes);
  }
  staged_.resize(piece.bytes);
  if (!Copy(piece, RegionOf(staged_))) return std::nullopt;
  return staged_;
}

// Copies received data to its destination. Each copy to a GPU costs a wait, so there the parts are
// joined first.
bool StreamLinks::Land(const PipeData& data, const MemoryRegion& landing) {
  if (landing.kind != MemoryKind::kHost) return Copy(RegionOf(JoinParts(data.parts())), landing);
  std::byte* next = HostBytes(landing).data();
  for (const absl::string_view part : data.parts()) {
    std::memcpy(next, part.data(), part.size());
    next += part.size();
  }
  return true;
}

bool StreamLinks::Copy(const MemoryRegion& from, const MemoryRegion& to) {
  const absl::Status copied = copier_.Copy(from, to);
  if (!copied.ok() && copied.message() != copy_failure_ && options_.on_copy_failed) {
    copy_failure_ = std::string(copied.message());
    options_.on_copy_failed(copy_failure_);
  }
  return copied.ok();
}

// The reply needs no token, because only the pipe's other end knows the push_id. A positive one is
// held back, so that it can share a message with the next request.
void StreamLinks::ReplyToPush(End* end, RequestId request_id, uint64_t push_id, bool landed) {
  const wire::PushEndFrame frame{MakeHeader(wire::FrameType::kPushEnd, /*token=*/0),
                                 Value(request_id), push_id, landed ? 1U : 0U};
  Queue(end, &frame, sizeof frame);
  if (landed) {
    replying_.insert(end->id);
  } else {
    written_.insert(end->id);
  }
}

// --- receiving ---

void StreamLinks::Refuse(NodeId peer, FrameRefusal reason) {
  observer_.FrameRefused();
  sink_.OnFrameRefused(peer, reason);
}

// Checks a received frame, and passes it to the overload for its kind. The token must be that of
// the pipe's peer, so with TLS a frame is bound to a certificate. Only a reply needs no token.
void StreamLinks::OnFrame(End* end, const PipeFrame& frame) {
  const std::optional<ReceivedFrame> read = ReadPipeFrame(frame);
  if (!read.has_value()) return Refuse(end->peer, FrameRefusal::kMalformed);
  const auto link = links_.find(end->peer);
  const bool has_token = link != links_.end() && link->second.peer.receive_token == TokenOf(*read);
  if (has_token || std::holds_alternative<wire::PushEndFrame>(*read)) {
    return std::visit([&](const auto& kind) { OnFrame(end, kind, frame); }, *read);
  }
  // The token is wrong. A push is refused only once, and gets a reply so that its source stops.
  const auto* push = std::get_if<wire::PushFrame>(&*read);
  if (push != nullptr && push->offset > 0) return;  // it was refused at its first piece
  Refuse(end->peer, FrameRefusal::kUnknownToken);
  if (push != nullptr)
    ReplyToPush(end, RequestId{push->answer.request_id}, push->push_id, /*landed=*/false);
}

// A peer's request. One over a closing link or pipe is ignored, and fails when that has ended.
void StreamLinks::OnFrame(End* end, const wire::PullRequestFrame& frame, const PipeFrame& whole) {
  Link* link = UsableLink(end->peer);
  if (link == nullptr || end->is_retired) return;
  // Remember the request's pipe for the answer, and the newest such pipe that still exists as a
  // fallback. Newer pipes have higher ids.
  if (end->id > link->newest_request_pipe || FindEnd(link->newest_request_pipe) == nullptr)
    link->newest_request_pipe = end->id;
  PullRequest request = ToPullRequest(end->peer, frame);
  request.record = RecordIn(frame, whole);
  // The limit bounds the memory for requests that were never answered. Forgetting all is harmless,
  // because their answers then take the fallback.
  if (requests_.size() >= options_.requests_max) requests_.clear();
  requests_[{end->peer, request.request_id}] = {end->id, IsAboutDatagram(request)};
  sink_.OnPullRequest(request);
}

// An answer without data. It is ignored unless it is for an open pull from that peer, whose data
// has not begun.
void StreamLinks::OnFrame(End* end, const wire::PullAnswerFrame& frame, const PipeFrame& whole) {
  PullAnswer answer = ToPullAnswer(end->peer, frame);
  answer.record = RecordIn(frame, whole);
  const auto found = pulls_.find(answer.request_id);
  if (found == pulls_.end() || found->second.request.peer != end->peer ||
      found->second.push_id.has_value()) {
    return observer_.AnswerUnasked();
  }
  MarkCarried(end->peer);
  // Fits: the answer matches the request, and names a round that it accepts.
  if (!Fits(answer, found->second.request)) return Refuse(end->peer, FrameRefusal::kUnfitting);
  if (!IsFinal(answer.verdict)) {  // the pull must wait, which a peer may say only so often
    ++found->second.waits;
    if (found->second.waits >= kAnswersPerPullMax) return Refuse(end->peer, FrameRefusal::kTooMany);
  }
  // kQueued means that the data is ready and follows. Otherwise none is on its way.
  SetExpected(&found->second, answer.verdict == wire::Verdict::kQueued);
  sink_.OnPullAnswer(answer);
  if (IsFinal(answer.verdict)) EndPull(answer.request_id, PullEnd::kNoData);
}

void StreamLinks::OnFrame(End* end, const wire::PullCancelFrame& frame,
                          const PipeFrame& /*whole*/) {
  requests_.erase(std::pair(end->peer, RequestId{frame.request_id}));
  sink_.OnPullCancel(end->peer, RequestId{frame.request_id});
}

void StreamLinks::OnFrame(End* end, const wire::IdleCloseFrame& /*frame*/,
                          const PipeFrame& /*whole*/) {
  Refuse(end->peer, FrameRefusal::kMalformed);  // only UCX has such frames
}

// A piece of data. The first one binds the pull to that push and its pipe. The pieces must come in
// order, and have the expected size in all.
void StreamLinks::OnFrame(End* end, const wire::PushFrame& frame, const PipeFrame& whole) {
  PullAnswer answer = ToPullAnswer(end->peer, frame.answer);
  answer.record = RecordIn(frame, whole);
  const RequestId id = answer.request_id;
  const auto found = pulls_.find(id);
  OpenPull* pull = found == pulls_.end() ? nullptr : &found->second;
  const bool begins = pull != nullptr && !pull->push_id.has_value();
  const bool continues = pull != nullptr && pull->push_id == frame.push_id && pull->pipe == end->id;
  const bool is_wanted = (begins || continues) && pull->request.peer == end->peer;
  if (!is_wanted) {
    if (frame.offset > 0) return;  // it was declined at its first piece
    observer_.AnswerUnasked();
    return ReplyToPush(end, id, frame.push_id, /*landed=*/false);
  }
  if (begins) {
    // A datagram's size is known only now, and BytesDue shrinks `landing` to it. The size of a pull
    // that is already expected must not change, because expected_bytes_ includes it.
    if (!pull->is_expected)
      pull->landing.bytes = BytesDue(answer, pull->request, pull->landing.bytes);
    SetExpected(pull, true);
    pull->push_id = frame.push_id;
    // The transfer moves from the request's pipe to this one.
    ++end->transfers;
    TransferEnded(std::exchange(pull->pipe, end->id));
  }
  if (!Fits(answer, pull->request) || frame.answer.bytes != pull->landing.bytes ||
      frame.offset != pull->landed_bytes) {
    Refuse(end->peer, FrameRefusal::kUnfitting);
    return EndPull(id, PullEnd::kFailed);
  }
  if (begins) {
    MarkCarried(end->peer);
    sink_.OnPullAnswer(answer);
  }
  if (whole.data.size() == 0) return;  // only an announcement
  if (!Land(whole.data, PartOf(pull->landing, frame.offset, whole.data.size()))) {
    return EndPull(id, PullEnd::kFailed);
  }
  pull->landed_bytes += whole.data.size();
  if (pull->landed_bytes == pull->landing.bytes) EndPull(id, PullEnd::kLanded);
}

// The reader's reply ends a send.
void StreamLinks::OnFrame(End* end, const wire::PushEndFrame& frame, const PipeFrame& /*whole*/) {
  const auto found = sends_.find(frame.push_id);
  if (found == sends_.end() || found->second.pipe != end->id) return;
  const bool sent = frame.landed == 1 && found->second.pushed_bytes == found->second.data.bytes;
  if (sent) MarkCarried(end->peer);
  EndSend(frame.push_id, sent);
}

// --- the ends of transfers ---

// A pull is *expected* while its data should be on its way, and not while its source still waits
// for it. This function records each change between the two, and feeds two measurements: expected_,
// the rate of all links, which sets gRPC's poll pause, and the link's `count` of pipes.
void StreamLinks::SetExpected(OpenPull* pull, bool is_expected) {
  if (std::exchange(pull->is_expected, is_expected) == is_expected) return;
  const uint64_t bytes = pull->landing.bytes;
  if (is_expected) {
    expected_bytes_ += bytes;
    return expected_.Begin(now_, bytes);
  }
  const bool has_landed = pull->landed_bytes == bytes;
  expected_bytes_ -= bytes;
  expected_.End(now_, bytes, has_landed);
  Link* link = UsableLink(pull->request.peer);
  if (link == nullptr) return;
  // link->count compares the rates with different numbers of pipes. A measurement counts only once
  // all wanted pipes are dialed, which takes new pulls. Interrupt discards the present interval.
  if (!has_landed || link->own.size() < link->count.wanted()) return link->count.Interrupt();
  size_t transfers = 0;  // with this one
  for (const PipeId id : link->own) {
    if (const End* end = FindEnd(id)) transfers += end->transfers;
  }
  // The time until the next arrival measures the link only if more transfers are open.
  link->count.Landed(now_, bytes, /*has_more=*/transfers > 1,
                     absl::Microseconds(pull->request.round_trip_us));
}

// Ends a pull. If its data has begun, the source gets the reply that ends its send.
void StreamLinks::EndPull(RequestId id, PullEnd how) {
  OpenPull pull = pulls_.extract(id).mapped();
  SetExpected(&pull, false);
  if (End* end = FindEnd(pull.pipe); end != nullptr && pull.push_id.has_value()) {
    ReplyToPush(end, id, *pull.push_id, how == PullEnd::kLanded);
  }
  TransferEnded(pull.pipe);
  sink_.OnPullEnded(id, how);
}

void StreamLinks::EndSend(uint64_t push_id, bool sent) {
  const OpenSend send = sends_.extract(push_id).mapped();
  if (End* end = FindEnd(send.pipe)) {
    end->sending_bytes -= send.data.bytes;
    if (send.pushed_bytes < send.data.bytes) std::erase(end->pushes, push_id);
  }
  TransferEnded(send.pipe);
  sink_.OnSendEnded(send.id, sent);
}

// A pipe's last transfer may be what a retired pipe, or a disconnected link, has waited for.
void StreamLinks::TransferEnded(PipeId id) {
  End* end = FindEnd(id);
  if (end == nullptr) return;
  --end->transfers;
  if (end->transfers > 0) return;
  CloseIfDone(end);
  ForgetIfDrained(end->peer);
}

}  // namespace weightmesh
