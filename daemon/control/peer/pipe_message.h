// Serializes and parses a PipeMessage (proto/weightmesh/v1/peer.proto) by hand. Those are the
// messages of a *pipe*, the gRPC stream over which two daemons exchange weights. The first has a
// *hello*, and the others have *frames*, each with a small head and its data. Generated protobuf
// code would copy that data several times. Any thread may call these functions.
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

// Both encode one field of a message. Any sequence of such slices is a valid message. A frame's
// data is the concatenation of `data`.
//
// A slice has its own copy of the data. gRPC keeps the slices of a cancelled call until the socket
// has taken them. If one pointed into the trainer's memory, a peer that has stopped reading could
// keep that memory in use.
grpc::Slice EncodePipeFrame(absl::string_view head, absl::Span<const absl::string_view> data);
grpc::Slice EncodePipeHello(const v1::PipeHello& hello);

struct DecodedPipeMessage {
  v1::PipeHello hello;
  std::vector<PipeFrame> frames;  // their data may share the buffers of the message
};

// InvalidArgument if `bytes` is no PipeMessage, or has too many or too large frames.
absl::StatusOr<DecodedPipeMessage> DecodePipeMessage(const grpc::ByteBuffer& bytes);

}  // namespace weightmesh
