// Serializes and parses a PipeMessage by hand. Those are the messages of a *pipe*, the gRPC stream
// over which two daemons exchange weights. Generated protobuf code would copy the weights several
// times. The schema is:
//
//   PipeMessage { PipeHello hello; repeated PipeFrame frames; }
//   PipeFrame { bytes head; bytes data; }
//
// Each of these fields is encoded as a tag byte, a varint length, and that many bytes. A message
// that has only frames, as daemons write them, is read in place. Any other goes to the generated
// parser, which alone decides what is malformed.
#include "daemon/control/peer/pipe_message.h"

#include <google/protobuf/io/coded_stream.h>

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <memory>
#include <optional>
#include <string>
#include <utility>

#include "daemon/control/base/message_limits.h"
#include "daemon/control/convert/convert_links.h"

namespace weightmesh {
namespace {

using google::protobuf::io::CodedOutputStream;

// The tag of a field that has a length: its number, and protobuf's wire type 2.
constexpr uint8_t TagOfField(int number) { return static_cast<uint8_t>(number << 3 | 2); }
constexpr uint8_t kFrameTag = TagOfField(v1::PipeMessage::kFramesFieldNumber);
constexpr uint8_t kHeadTag = TagOfField(v1::PipeFrame::kHeadFieldNumber);
constexpr uint8_t kDataTag = TagOfField(v1::PipeFrame::kDataFieldNumber);

// The encoded size of a field with `length` bytes. An empty field is left out.
size_t EncodedFieldBytes(size_t length) {
  return length == 0 ? 0 : 1 + CodedOutputStream::VarintSize64(length) + length;
}

// These two write at `out`, and return the position after that.
uint8_t* BeginField(uint8_t tag, size_t length, uint8_t* out) {
  *out = tag;
  return CodedOutputStream::WriteVarint64ToArray(length, out + 1);
}

uint8_t* AppendPart(absl::string_view part, uint8_t* out) {
  if (!part.empty()) std::memcpy(out, part.data(), part.size());
  return out + part.size();
}

// gRPC hands a message over as several buffers (*slices*). This reads them as one sequence of
// bytes.
class SliceCursor {
 public:
  SliceCursor(const std::vector<grpc::Slice>& slices, size_t bytes)
      : next_(slices.data()), left_(bytes) {}

  size_t left() const { return left_; }

  // Consumes `bytes`, and returns views of them. REQUIRES: bytes <= left().
  std::vector<absl::string_view> Take(size_t bytes) {
    std::vector<absl::string_view> parts;
    for (; bytes > 0; bytes -= parts.back().size()) {
      parts.push_back(Rest().substr(0, bytes));
      Skip(parts.back().size());
    }
    return parts;
  }

  // If a field with `tag` follows, consumes its tag and length, and returns the length. Returns 0
  // if no such field follows. The enclosing message ends where `left_min` bytes are left. Returns
  // nullopt if the field would reach beyond that, or is longer than any frame.
  std::optional<size_t> Enter(uint8_t tag, size_t left_min) {
    constexpr int kLengthBitsMax = 21;  // three bytes of varint, which hold the length of any frame
    if (left_ <= left_min || static_cast<uint8_t>(Rest().front()) != tag) return 0;
    Skip(1);
    size_t length = 0;
    // A varint has seven bits in each byte, the lowest first. The top bit says that more follow.
    for (int shift = 0; shift < kLengthBitsMax && left_ > left_min; shift += 7) {
      const auto byte = static_cast<uint8_t>(Rest().front());
      Skip(1);
      length |= size_t{byte & 0x7fU} << shift;
      if (byte < 0x80) return length <= left_ - left_min ? std::optional(length) : std::nullopt;
    }
    return std::nullopt;
  }

 private:
  // The unread bytes of the first slice that has any. REQUIRES: left() > 0.
  absl::string_view Rest() {
    for (; rest_.empty(); ++next_) {
      rest_ = {reinterpret_cast<const char*>(next_->begin()), next_->size()};
    }
    return rest_;
  }
  void Skip(size_t bytes) {
    rest_.remove_prefix(bytes);
    left_ -= bytes;
  }

  const grpc::Slice* next_;
  absl::string_view rest_;
  size_t left_;
};

// The fast path: the frames' data stays in `slices`. Returns nullopt if the message has anything
// but frames within the limits, each with its head first.
std::optional<std::vector<PipeFrame>> ReadFramesInPlace(
    const std::shared_ptr<std::vector<grpc::Slice>>& slices, size_t bytes) {
  std::vector<PipeFrame> frames;
  for (SliceCursor cursor(*slices, bytes); cursor.left() > 0;) {
    const size_t length = cursor.Enter(kFrameTag, 0).value_or(0);
    // Length 0 means another field, or an empty frame. Both are left to the generated parser.
    if (length == 0 || length > kPipeFrameBytesMax || frames.size() == kPipeFramesMax) {
      return std::nullopt;
    }
    const size_t left_after = cursor.left() - length;
    const std::optional<size_t> head_bytes = cursor.Enter(kHeadTag, left_after);
    if (!head_bytes.has_value()) return std::nullopt;
    std::string head = JoinParts(cursor.Take(*head_bytes));
    const std::optional<size_t> data_bytes = cursor.Enter(kDataTag, left_after);
    if (!data_bytes.has_value()) return std::nullopt;
    // PipeData holds views into the slices, and a reference that keeps them alive.
    frames.push_back({std::move(head), PipeData(cursor.Take(*data_bytes), slices)});
    if (cursor.left() != left_after) return std::nullopt;  // the frame has an unknown field
  }
  return frames;
}

}  // namespace

// Returns one `frames` field, whose data is the concatenation of `data`. Any sequence of such
// slices is a valid message. The data is copied, because gRPC may keep the slice after the caller
// has reused its memory.
grpc::Slice EncodePipeFrame(absl::string_view head, absl::Span<const absl::string_view> data) {
  size_t data_bytes = 0;
  for (const absl::string_view part : data) data_bytes += part.size();
  const size_t length = EncodedFieldBytes(head.size()) + EncodedFieldBytes(data_bytes);
  grpc_slice slice = grpc_slice_malloc(1 + CodedOutputStream::VarintSize64(length) + length);
  uint8_t* out = BeginField(kFrameTag, length, GRPC_SLICE_START_PTR(slice));
  if (!head.empty()) out = AppendPart(head, BeginField(kHeadTag, head.size(), out));
  if (data_bytes > 0) out = BeginField(kDataTag, data_bytes, out);
  for (const absl::string_view part : data) out = AppendPart(part, out);
  return {slice, grpc::Slice::STEAL_REF};
}

grpc::Slice EncodePipeHello(const v1::PipeHello& hello) {
  v1::PipeMessage message;
  *message.mutable_hello() = hello;
  return {message.SerializeAsString()};
}

absl::StatusOr<DecodedPipeMessage> DecodePipeMessage(const grpc::ByteBuffer& bytes) {
  constexpr absl::string_view kMalformed = "a PipeMessage cannot be parsed";
  const auto slices = std::make_shared<std::vector<grpc::Slice>>();
  if (!bytes.Dump(slices.get()).ok()) return absl::InvalidArgumentError(kMalformed);
  DecodedPipeMessage decoded;
  if (auto frames = ReadFramesInPlace(slices, bytes.Length())) {
    decoded.frames = *std::move(frames);
    return decoded;
  }
  // The slow path, for a hello or anything unusual. CheckFrames applies the same limits on the
  // number and size of frames as the fast path.
  v1::PipeMessage message;
  const size_t length = bytes.Length();
  if (!message.ParseFromString(JoinParts(SliceCursor(*slices, length).Take(length)))) {
    return absl::InvalidArgumentError(kMalformed);
  }
  if (absl::Status checked = CheckFrames(message); !checked.ok()) return checked;
  decoded.hello = message.hello();
  for (v1::PipeFrame& frame : *message.mutable_frames()) {
    decoded.frames.push_back(
        {std::move(*frame.mutable_head()), PipeData(std::move(*frame.mutable_data()))});
  }
  return decoded;
}

}  // namespace weightmesh
