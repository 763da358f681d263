// MessageReader gives the same messages however the bytes are cut, and distinguishes bad headers.
#include "daemon/runtime/attach/message_reader.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>
#include <vector>

namespace weightmesh {
namespace {

using attach::MessageType;
using Fault = MessageReader::Fault;

attach::MessageHeader GoodHeader(MessageType type, uint32_t payload_bytes) {
  return attach::MakeHeader(type, payload_bytes);
}

std::string BytesOf(const attach::MessageHeader& header, const std::string& payload = "") {
  std::string bytes(sizeof header, '\0');
  std::memcpy(bytes.data(), &header, sizeof header);
  return bytes + payload;
}

TEST(MessageReaderTest, AnyCutGivesTheSameMessages) {
  const std::string stream = BytesOf(GoodHeader(MessageType::kAttachRequest, 5), "hello") +
                             BytesOf(GoodHeader(MessageType::kLeave, 0)) +
                             BytesOf(GoodHeader(MessageType::kAttachProgress, 1), "!");
  for (size_t piece = 1; piece <= stream.size(); ++piece) {
    MessageReader reader;
    std::vector<std::string> payloads;
    for (size_t at = 0; at < stream.size(); at += piece) {
      absl::string_view bytes = absl::string_view(stream).substr(at, piece);
      while (!bytes.empty()) {
        bytes.remove_prefix(reader.Feed(bytes));
        ASSERT_EQ(reader.fault(), Fault::kNone);
        if (reader.complete()) payloads.push_back(reader.TakePayload());
      }
    }
    EXPECT_EQ(payloads, (std::vector<std::string>{"hello", "", "!"})) << piece;
  }
}

Fault FaultOf(const attach::MessageHeader& header) {
  MessageReader reader;
  for (const char byte : BytesOf(header)) {
    if (reader.fault() != Fault::kNone) break;
    EXPECT_FALSE(reader.complete());
    reader.Feed(absl::string_view(&byte, 1));
  }
  return reader.fault();
}

TEST(MessageReaderTest, TellsFaultsApart) {
  attach::MessageHeader header = GoodHeader(MessageType::kAttachRequest, 1);
  EXPECT_EQ(FaultOf(header), Fault::kNone);
  header.magic = 0x20544547;  // "GET "
  EXPECT_EQ(FaultOf(header), Fault::kMagic);
  header = GoodHeader(MessageType::kAttachRequest, 1);
  header.version = kProtocolVersion + 1;
  header.payload_bytes = UINT32_MAX;  // may mean something else in that version
  EXPECT_EQ(FaultOf(header), Fault::kVersion);
  EXPECT_EQ(FaultOf(GoodHeader(MessageType::kAttachRequest, attach::kPayloadBytesMax)),
            Fault::kNone);
  EXPECT_EQ(FaultOf(GoodHeader(MessageType::kAttachRequest, attach::kPayloadBytesMax + 1)),
            Fault::kTooLong);
  EXPECT_EQ(FaultOf(GoodHeader(MessageType{0}, 1)), Fault::kHeader);
  EXPECT_EQ(FaultOf(GoodHeader(MessageType{23}, 1)), Fault::kHeader);
}

TEST(MessageReaderTest, RefusesAnOlderVersionToo) {
  attach::MessageHeader header = GoodHeader(MessageType::kAttachRequest, 1);
  header.version = kProtocolVersion - 1;
  EXPECT_EQ(FaultOf(header), Fault::kVersion);
}

}  // namespace
}  // namespace weightmesh
