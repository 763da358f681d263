// Builds the *frames* that transports send, the fixed binary messages of proto/wire.h, from the
// daemon's own structs. Weights move by *pulls*: a reader sends a request for a segment (a slice of
// the model) of some gossip round, and its source answers with a *verdict*, and perhaps the data.
// Fields are copied one to one, and received_frame.cc does the reverse.
//
// `token` is the secret that the receiver has given this daemon when they connected. A frame may be
// followed by a *record* of the sender's training step.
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
  // The top bit of the time says that the data may be *pushed*: sent in pieces, without a
  // rendezvous.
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
