// Pins the bytes of every message of the global model's protocol
// (client/src/sync/global/format/message.h). A change that fails this test needs a new protocol
// number in proto/protocol_version.h.
//
// Replicas send each other *updates* for a slice of the model (a *segment*), and its owner answers
// with an outer *step*. The other messages repair losses and agree on exact averages. A *tag*
// identifies an update, and the *lineage* the model from which the weights descend.
#include <gtest/gtest.h>

#include "client/src/sync/global/format/message.h"
#include "tests/testing/hex.h"

namespace weightmesh::client::global::wire_test {
namespace {

constexpr uint64_t kLineage = 5;
constexpr uint32_t kSegment = 4;  // the tensor of three values
constexpr Version kVersion = {.training = 300, .id = 0x1122334455667788, .step = 40};
constexpr Tag kTag = {.sender = 0xaabbccdd, .number = 7};

class GlobalWire : public testing::Test {
 protected:
  std::string Write(const Datagram& datagram) const {
    std::vector<uint8_t> bytes(DatagramBytesMax(layout_));
    bytes.resize(WriteDatagram(datagram, kLineage, bytes));
    return {bytes.begin(), bytes.end()};
  }

  // Checks that the datagram is written as `hex`, and that reading and rewriting gives the same.
  void ExpectBytes(const Datagram& datagram, const std::string& hex) const {
    const std::string bytes = BytesOfHex(hex);
    EXPECT_EQ(Write(datagram), bytes);
    const std::optional<Datagram> read =
        ReadDatagram(std::vector<uint8_t>(bytes.begin(), bytes.end()), kLineage, layout_);
    EXPECT_EQ(Write(read.value_or(Datagram{})), bytes);
  }

  const Layout layout_{std::vector<TensorShape>{{.parameters = 4096}, {.parameters = 3}},
                       /*replicas=*/1};
  const SharedCode code_ =
      EncodeSegment(layout_.segments.at(kSegment), std::vector<float>{1, -2, 0.5F}, 32);
};

TEST_F(GlobalWire, HellosAndTheFlagsOfADatagram) {
  ExpectBytes({.messages = {HelloMessage{.needs_reply = true}}},
              "dd5236a6bfe428c6000000000000000000000000000000000000000000");
  const HelloMessage hello = {.pauses_updates = true, .consensus_step = 500};
  ExpectBytes({.is_slow = true, .messages = {hello}, .is_quantized = true},
              "29d4cbf9b318ad210300090000000000000000000000f403000000000000");
}

TEST_F(GlobalWire, AnUpdateOfAConsensus) {
  const UpdateMessage update = {.segment = kSegment,
                                .version = kVersion,
                                .tags = {kTag},
                                .sets_weights = true,
                                .run_step = 41,
                                .local_steps = 5,
                                .began_at = 290,
                                .consensus = 77,
                                .consensus_members = 3,
                                .normal_rms = 0.25F,
                                .samples = 2,
                                .code = code_};
  ExpectBytes(
      {.messages = {update}},
      "38103b8de37593e3000101887766554433221104ac022829054d03a20201ddccbbaa0e0000803e0000004000"
      "10200000000000803f000000c00000003f");
}

TEST_F(GlobalWire, ASumWithADroppedUpdateAMergeAndASpike) {
  const UpdateMessage sum = {
      .segment = kSegment,
      .version = kVersion,
      .tags = {{.sender = 1, .number = 2, .count = 0}, {.sender = 3, .number = 4, .count = 9}},
      .is_merge = true,
      .run_step = 41,
      .local_steps = 5,
      .began_at = 290,
      .spike_began_at = 280,
      .normal_rms = 0.25F,
      .code = code_,
      .weight = 2,
      .senders = {21, 22},
      .spreads = {1.5F}};
  ExpectBytes(
      {.messages = {sum}},
      "0eeb5f7e501b9b2e000102887766554433221104ac02282905009802a20202010000000500030000"
      "0009090000803e0000000002150000001600000002010000c03f10200000000000803f000000c00000003f");
}

TEST_F(GlobalWire, AStepAndTheVersionThatItLeadsTo) {
  const StepMessage step = {.segment = kSegment,
                            .parent = kVersion,
                            .tags = {kTag},
                            .run_step = 41,
                            .local_steps = 5,
                            .consensus = 77,
                            .spike_began_at = 280,
                            .code = code_};
  ExpectBytes({.messages = {step}},
              "29b0d31ae88e9322000200887766554433221104ac022829054d98020001ddccbbaa0e1020000000"
              "0000803f000000c00000003f");
  EXPECT_EQ(After(step), (Version{.training = 305, .id = 0xafdb594af830f2a6, .step = 41}));
}

TEST_F(GlobalWire, RepairRequests) {
  const RepairRequest probe = {
      .segment = kSegment,
      .version = kVersion,
      .accepts_quantized = true,
      .has_room = true,
      .open_update = UpdateId{.tag = kTag, .consensus = 77, .began_at = 290}};
  const RepairRequest refinement = {.segment = kSegment, .version = kVersion, .needs_copy = true};
  ExpectBytes({.messages = {probe, refinement}},
              "39bdc2389968c509000305887766554433221104ac022800004d00a20201ddccbbaa0e0003028877"
              "66554433221104ac022800000000000000");
}

TEST_F(GlobalWire, VersionsWithAndWithoutARequest) {
  const VersionMessage reply = {
      .segment = kSegment,
      .version = kVersion,
      .is_reply = true,
      .status = {.open_update = kTag, .is_update_lost = true, .latency_ms = 150}};
  ExpectBytes({.messages = {reply, VersionMessage{kSegment, kVersion}}},
              "2b91690ea23ac00200040c887766554433221104ac022800960100000001ddccbbaa0e0004008877"
              "66554433221104ac022800000000000000");
}

TEST_F(GlobalWire, ACopyWithItsRecord) {
  const Record record = {.version = kVersion,
                         .origin = 0x0102030405060708,
                         .consensus = 9,
                         .pieces = {{.peak = 0.5F, .reset_at = 11}},
                         .senders = {{.id = kTag.sender, .last = 7, .included = 6, .seen_at = 290}},
                         .fullest_step = 2,
                         .forgotten_at = 12};
  const CopyMessage copy = {
      .segment = kSegment,
      .is_quantized = true,
      .status = {.open_update = kTag, .is_update_lost = true, .latency_ms = 150},
      .step_ms = 200,
      .record = std::make_shared<Record>(record),
      .code = code_};
  ExpectBytes({.messages = {copy}},
              "440744c1538b11b6000505887766554433221104ac022800960100c8010001ddccbbaa0e08070605"
              "0403020109020c010000003f0b01ddccbbaa0706a20210200000000000803f000000c00000003f");
}

TEST_F(GlobalWire, Votes) {
  const VoteMessage vote = {.needs_reply = true, .consensus = 77, .progress = 13, .digest = 12345};
  ExpectBytes({.messages = {vote, VoteMessage{.consensus = 77}}},
              "e48a86fa7a0569060006000000000000000000000000000d4db96000000006080000000000000000"
              "00000000004d00000000");
}

}  // namespace
}  // namespace weightmesh::client::global::wire_test
