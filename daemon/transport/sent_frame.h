// Makes the frames of proto/wire.h from the core's types. Pure, any thread.
#pragma once

#include <cstdint>

#include "daemon/core/messages/pull.h"
#include "proto/wire.h"

namespace weightmesh {

wire::FrameHeader MakeHeader(wire::FrameType type, uint64_t token);

wire::WithRecord<wire::PullRequestFrame> MakeRequestFrame(uint64_t token,
                                                          const PullRequest& request,
                                                          bool takes_push);

// `data_bytes`: of the segment that follows; 0 unless the verdict is kData.
wire::WithRecord<wire::PullAnswerFrame> MakeAnswerFrame(uint64_t token, const PullAnswer& answer,
                                                        uint64_t data_bytes);

}  // namespace weightmesh
