// Checks of incoming active messages.
#include "daemon/transport/received_frame.h"

#include <cstring>
#include <type_traits>

namespace weightmesh {
namespace {

using wire::FrameType;
using wire::Verdict;

template <typename Frame>
const wire::FrameHeader& HeaderIn(const Frame& frame) {
  return frame.header;
}
const wire::FrameHeader& HeaderIn(const wire::PushFrame& frame) { return frame.answer.header; }

// The frame, if its size and header fit its active-message id.
template <typename Frame>
std::optional<Frame> ReadAs(const ArrivedMessage& message) {
  static_assert(std::is_trivially_copyable_v<Frame>);
  Frame frame;
  const bool may_have_record = message.type == FrameType::kPullRequest ||
                               message.type == FrameType::kPullAnswer ||
                               message.type == FrameType::kPush;
  const bool has_record =
      may_have_record && message.header_bytes == sizeof(wire::WithRecord<Frame>);
  if (message.header_bytes != sizeof frame && !has_record) return std::nullopt;
  std::memcpy(&frame, message.header, sizeof frame);
  const wire::FrameHeader& common = HeaderIn(frame);
  if (common.magic != wire::kMagic || common.version != wire::kVersion ||
      common.type != static_cast<uint16_t>(message.type)) {
    return std::nullopt;
  }
  return frame;
}

// The same for a frame without data.
template <typename Frame>
std::optional<ReceivedFrame> ReadAlone(const ArrivedMessage& message) {
  if (message.data_bytes > 0 || message.rendezvous) return std::nullopt;
  return ReadAs<Frame>(message);
}

bool IsKnown(uint32_t verdict) {
  return verdict >= static_cast<uint32_t>(Verdict::kData) &&
         verdict <= static_cast<uint32_t>(Verdict::kDead);
}

std::optional<ReceivedFrame> ReadAnswer(const ArrivedMessage& message) {
  const auto frame = ReadAs<wire::PullAnswerFrame>(message);
  if (!frame.has_value() || !IsKnown(frame->verdict)) return std::nullopt;
  const bool with_data = frame->verdict == static_cast<uint32_t>(Verdict::kData);
  if (with_data != message.rendezvous || frame->bytes != message.data_bytes) return std::nullopt;
  if (!with_data && message.data_bytes > 0) return std::nullopt;
  return frame;
}

std::optional<ReceivedFrame> ReadPush(const ArrivedMessage& message) {
  const auto frame = ReadAs<wire::PushFrame>(message);
  if (!frame.has_value() || message.rendezvous) return std::nullopt;
  const uint64_t bytes = frame->answer.bytes;
  const bool is_within = frame->offset <= bytes && message.data_bytes <= bytes - frame->offset;
  if (!is_within || frame->answer.verdict != static_cast<uint32_t>(Verdict::kData))
    return std::nullopt;
  return frame;
}

}  // namespace

std::optional<ReceivedFrame> ReadFrame(const ArrivedMessage& message) {
  switch (message.type) {
    case FrameType::kPullRequest:
      return ReadAlone<wire::PullRequestFrame>(message);
    case FrameType::kPullAnswer:
      return ReadAnswer(message);
    case FrameType::kPullCancel:
      return ReadAlone<wire::PullCancelFrame>(message);
    case FrameType::kIdleClose:
      return ReadAlone<wire::IdleCloseFrame>(message);
    case FrameType::kPush:
      return ReadPush(message);
    case FrameType::kPushEnd:
      return ReadAlone<wire::PushEndFrame>(message);
  }
  return std::nullopt;
}

uint64_t TokenOf(const ReceivedFrame& frame) {
  return std::visit([](const auto& kind) { return HeaderIn(kind).token; }, frame);
}

PullRequest ToPullRequest(NodeId peer, const wire::PullRequestFrame& frame) {
  PullRequest request;
  request.peer = peer;
  request.request_id = RequestId{frame.request_id};
  request.run_key = frame.run_key;
  request.source = {frame.source_high, frame.source_low};
  request.reader = {frame.reader_high, frame.reader_low};
  request.round = Round{frame.round};
  request.oldest_round = Round{frame.oldest_round};
  request.segment = SegmentId{frame.segment};
  request.remaining_ms = frame.remaining_ms & ~wire::kTakesPush;
  request.takes_push = (frame.remaining_ms & wire::kTakesPush) != 0;
  request.newest_round = Round{frame.newest_round};
  return request;
}

PullAnswer ToPullAnswer(NodeId peer, const wire::PullAnswerFrame& frame) {
  return {peer,
          RequestId{frame.request_id},
          frame.run_key,
          static_cast<Verdict>(frame.verdict),
          SegmentId{frame.segment},
          Round{frame.round},
          Round{frame.newest_round}};
}

bool IsFinal(Verdict verdict) {
  switch (verdict) {
    case Verdict::kGone:
    case Verdict::kSkipped:
    case Verdict::kBusy:
    case Verdict::kDead:
      return true;
    case Verdict::kData:
    case Verdict::kQueued:
    case Verdict::kWaiting:
      return false;
  }
  return false;
}

}  // namespace weightmesh
