// ReceivedFrame: a checked active message from a peer. Pure, any thread.
//
// These checks need no knowledge of the transport's links and pulls. The values in a frame are
// still those that the peer sent.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <optional>
#include <variant>

#include "daemon/core/base/ids.h"
#include "daemon/core/messages/pull.h"
#include "proto/wire.h"

namespace weightmesh {

using ReceivedFrame =
    std::variant<wire::PullRequestFrame, wire::PullAnswerFrame, wire::PullCancelFrame,
                 wire::IdleCloseFrame, wire::PushFrame, wire::PushEndFrame>;

// One active message: its id, its header (at any alignment), the size of its data, and whether the
// data comes by rendezvous.
struct ArrivedMessage {
  wire::FrameType type{};
  const void* header = nullptr;
  size_t header_bytes = 0;
  uint64_t data_bytes = 0;
  bool rendezvous = false;
};

// The frame, or nullopt if the message is malformed: size, magic, version and type must fit its id,
// the verdict must exist, and only an answer kData may have data, by rendezvous and of the
// announced size; or a push, whose piece must lie within that size.
std::optional<ReceivedFrame> ReadFrame(const ArrivedMessage& message);

// The record behind `frame`, which ReadFrame has read from `header`; empty if none follows.
template <typename Frame>
StepRecord RecordBehind(const Frame& frame, const void* header, size_t header_bytes) {
  StepRecord record;
  if (header_bytes == sizeof frame + sizeof record) {
    std::memcpy(&record, static_cast<const std::byte*>(header) + sizeof frame, sizeof record);
  }
  return record;
}

// The token of a frame, which identifies the sender.
uint64_t TokenOf(const ReceivedFrame& frame);

// Convert a frame of `peer` to the core's types, without checks.
PullRequest ToPullRequest(NodeId peer, const wire::PullRequestFrame& frame);
// REQUIRES: the frame came from ReadFrame.
PullAnswer ToPullAnswer(NodeId peer, const wire::PullAnswerFrame& frame);

// True if neither data nor another answer to the same request follows.
bool IsFinal(wire::Verdict verdict);

}  // namespace weightmesh
