// Tests the hand-written encoder and decoder of PipeMessage against protobuf's generated code.
//
// A PipeMessage carries *frames* (a head and data) between two daemons, over the gRPC stream
// transport. The hand-written code avoids copying the data. Earlier releases use the generated
// code, so both must write the same bytes, and accept and refuse the same input.
#include "daemon/control/peer/pipe_message.h"

#include <gtest/gtest.h>

#include <random>
#include <string>
#include <vector>

#include "daemon/control/base/message_limits.h"
#include "daemon/control/convert/convert_links.h"

namespace weightmesh {
namespace {

grpc::ByteBuffer InSlicesOf(size_t slice_bytes, const std::string& bytes) {
  std::vector<grpc::Slice> slices(1);  // gRPC may give an empty one
  for (size_t at = 0; at < bytes.size(); at += slice_bytes) {
    slices.emplace_back(bytes.substr(at, slice_bytes));
  }
  return {slices.data(), slices.size()};
}

std::string RandomPipeBytes(size_t size, std::mt19937* random) {
  std::string bytes(size, '\0');
  for (char& byte : bytes) byte = static_cast<char>((*random)());
  return bytes;
}

// Expects that both decoders give the same result. Returns whether the message is valid.
bool ExpectDecodedAsByProtobuf(const std::string& bytes, size_t slice_bytes) {
  v1::PipeMessage expected;
  const bool is_good = expected.ParseFromString(bytes) && CheckFrames(expected).ok();
  const absl::StatusOr<DecodedPipeMessage> decoded =
      DecodePipeMessage(InSlicesOf(slice_bytes, bytes));
  EXPECT_EQ(decoded.ok(), is_good);
  if (!decoded.ok() || !is_good) return false;
  EXPECT_EQ(decoded->hello.SerializeAsString(), expected.hello().SerializeAsString());
  std::vector<std::string> fields;
  std::vector<std::string> expected_fields;
  for (const PipeFrame& frame : decoded->frames) {
    fields.insert(fields.end(), {frame.head, JoinParts(frame.data.parts())});
    EXPECT_EQ(frame.data.size(), fields.back().size());
  }
  for (const v1::PipeFrame& frame : expected.frames()) {
    expected_fields.insert(expected_fields.end(), {frame.head(), frame.data()});
  }
  EXPECT_TRUE(fields == expected_fields);
  return true;
}

TEST(PipeMessage, FramesHaveTheBytesThatProtobufWrites) {
  std::mt19937 random(1);
  for (const size_t head_bytes : {0, 1, 127, 128}) {
    for (const size_t data_bytes : {0, 1, 125, 128, 16'383, 16'384, 300'000}) {
      const std::string head = RandomPipeBytes(head_bytes, &random);
      const std::string data = RandomPipeBytes(data_bytes, &random);
      v1::PipeMessage message;
      message.add_frames()->set_head(head);
      message.mutable_frames(0)->set_data(data);
      const absl::string_view all = data;
      const grpc::Slice slice =
          EncodePipeFrame(head, {all.substr(0, data_bytes / 3), all.substr(data_bytes / 3)});
      const std::string bytes(slice.begin(), slice.end());
      EXPECT_TRUE(bytes == message.SerializeAsString()) << head_bytes << " " << data_bytes;
      EXPECT_TRUE(ExpectDecodedAsByProtobuf(bytes + bytes, 1 + data_bytes / 7));
    }
  }
}

TEST(PipeMessage, DataStaysInItsBufferAndOutlivesTheMessage) {
  const std::string data(1000, 'x');
  const char* end = nullptr;
  absl::StatusOr<DecodedPipeMessage> decoded;
  {
    const grpc::Slice slice = EncodePipeFrame("head", {data});
    end = reinterpret_cast<const char*>(slice.end());
    decoded = DecodePipeMessage(grpc::ByteBuffer(&slice, 1));
  }
  ASSERT_TRUE(decoded.ok());
  const absl::string_view part = decoded->frames.at(0).data.parts().at(0);
  EXPECT_TRUE(part.data() + part.size() == end);
  EXPECT_EQ(part, data);
}

TEST(PipeMessage, DamagedMessagesAreReadAsProtobufReadsThem) {
  constexpr int kMessages = 5000;
  std::mt19937 random(2);
  int good = 0;
  for (int k = 0; k < kMessages; ++k) {
    v1::PipeMessage message;
    if (random() % 8 == 0) message.mutable_hello()->set_ticket(random());
    for (size_t frames = 1 + random() % 3; frames > 0; --frames) {
      v1::PipeFrame* frame = message.add_frames();
      frame->set_head(RandomPipeBytes(random() % 4, &random));
      frame->set_data(RandomPipeBytes(random() % 8 == 0 ? 130 : random() % 4, &random));
    }
    std::string bytes = message.SerializeAsString();
    const std::string likely = {0x00, 0x01, 0x02, 0x0a, 0x12, 0x18, '\x80', '\xff'};
    bytes[random() % bytes.size()] = likely[random() % likely.size()];
    if (random() % 4 == 0) bytes.resize(random() % bytes.size());
    good += ExpectDecodedAsByProtobuf(bytes, 1 + random() % 40) ? 1 : 0;
  }
  EXPECT_GT(good, kMessages / 10);
  EXPECT_LT(good, kMessages * 9 / 10);
}

TEST(PipeMessage, TheNumberAndTheSizeOfFramesAreLimited) {
  v1::PipeMessage many;
  for (int k = 0; k < kPipeFramesMax; ++k) many.add_frames()->set_head("h");
  EXPECT_TRUE(ExpectDecodedAsByProtobuf(many.SerializeAsString(), 8192));
  many.add_frames()->set_head("h");
  EXPECT_FALSE(ExpectDecodedAsByProtobuf(many.SerializeAsString(), 8192));

  v1::PipeMessage large;
  large.add_frames()->mutable_data()->resize(kPipeFrameBytesMax);
  EXPECT_TRUE(ExpectDecodedAsByProtobuf(large.SerializeAsString(), 8192));
  large.mutable_frames(0)->set_head("h");
  EXPECT_FALSE(ExpectDecodedAsByProtobuf(large.SerializeAsString(), 8192));
}

}  // namespace
}  // namespace weightmesh
