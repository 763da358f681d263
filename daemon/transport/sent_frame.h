// Builds the *frames* that transports send, the fixed binary messages of proto/wire.h, from the
// daemon's own structs. Weights move by *pulls*: one daemon sends a request for a segment (a slice
// of the model), and the other one answers. All transports share these functions, on any thread.
//
// `token` is the secret that the receiver has given this daemon when they connected. A frame may be
// followed by a *record* of the sender's training step.
#pragma once

#include <cstdint>

#include "daemon/core/messages/pull.h"
#include "proto/wire.h"

namespace weightmesh {

wire::FrameHeader MakeHeader(wire::FrameType type, uint64_t token);

// `takes_push`: the data may be sent in pieces, without a rendezvous.
wire::WithRecord<wire::PullRequestFrame> MakeRequestFrame(uint64_t token,
                                                          const PullRequest& request,
                                                          bool takes_push);

// `data_bytes`: the size of the segment that follows. It is 0 unless the answer's verdict is kData.
wire::WithRecord<wire::PullAnswerFrame> MakeAnswerFrame(uint64_t token, const PullAnswer& answer,
                                                        uint64_t data_bytes);

}  // namespace weightmesh
