// The bytes of a PipeMessage (proto/weightmesh/v1/peer.proto), written and read without the copies
// that generated code makes of a frame's data. Pure, any thread.
//
// Includes gRPC, so only .cc files and the headers of pipes may include it.
#pragma once

#include <grpcpp/support/byte_buffer.h>
#include <grpcpp/support/slice.h>

#include <vector>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "absl/types/span.h"
#include "daemon/transport/stream/pipe.h"
#include "proto/weightmesh/v1/peer.pb.h"

namespace weightmesh {

// One field of a message. Any sequence of such slices is a message.
//
// A slice has its own copy of the data. gRPC keeps the slices of a cancelled call until the socket
// has taken them, so a slice that pointed into a slot would let a frozen reader hold that slot.
grpc::Slice EncodePipeFrame(absl::string_view head, absl::Span<const absl::string_view> data);
grpc::Slice EncodePipeHello(const v1::PipeHello& hello);

struct DecodedPipeMessage {
  v1::PipeHello hello;
  std::vector<PipeFrame> frames;  // their data may share the buffers of the message
};

// InvalidArgument if `bytes` is no PipeMessage, or has too many or too large frames.
absl::StatusOr<DecodedPipeMessage> DecodePipeMessage(const grpc::ByteBuffer& bytes);

}  // namespace weightmesh
