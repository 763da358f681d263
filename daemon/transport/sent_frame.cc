// Builds the wire frames (proto/wire.h) of a pull's request and answer from the core's types, for
// all transports. received_frame.cc does the reverse.
#include "daemon/transport/sent_frame.h"

#include <algorithm>

namespace weightmesh {

wire::FrameHeader MakeHeader(wire::FrameType type, uint64_t token) {
  return {wire::kMagic, wire::kVersion, static_cast<uint16_t>(type), token};
}

wire::WithRecord<wire::PullRequestFrame> MakeRequestFrame(uint64_t token,
                                                          const PullRequest& request,
                                                          bool takes_push) {
  wire::PullRequestFrame frame{};
  frame.header = MakeHeader(wire::FrameType::kPullRequest, token);
  frame.request_id = Value(request.request_id);
  frame.run_key = request.run_key;
  frame.source_high = request.source.high;
  frame.source_low = request.source.low;
  frame.reader_high = request.reader.high;
  frame.reader_low = request.reader.low;
  frame.round = Value(request.round);
  frame.oldest_round = Value(request.oldest_round);
  frame.newest_round = Value(request.newest_round);
  frame.segment = Value(request.segment);
  frame.remaining_ms =
      std::min(request.remaining_ms, ~wire::kTakesPush) | (takes_push ? wire::kTakesPush : 0);
  return {frame, request.record};
}

wire::WithRecord<wire::PullAnswerFrame> MakeAnswerFrame(uint64_t token, const PullAnswer& answer,
                                                        uint64_t data_bytes) {
  wire::PullAnswerFrame frame{};
  frame.header = MakeHeader(wire::FrameType::kPullAnswer, token);
  frame.request_id = Value(answer.request_id);
  frame.run_key = answer.run_key;
  frame.round = Value(answer.round);
  frame.newest_round = Value(answer.newest_round);
  frame.bytes = data_bytes;
  frame.verdict = static_cast<uint32_t>(answer.verdict);
  frame.segment = Value(answer.segment);
  return {frame, answer.record};
}

}  // namespace weightmesh
