// The limits of the stream, against peers that do not read, dial too often, or send false pieces.
#include <gtest/gtest.h>

#include "daemon/transport/sent_frame.h"
#include "tests/testing/scripted_pipes.h"

namespace weightmesh {
namespace {

constexpr NodeId kPeer{1, 1};
constexpr uint64_t kReceiveToken = 5;

PullRequest RequestOf(uint64_t id, NodeId peer = kPeer) {
  PullRequest request;
  request.peer = peer;
  request.request_id = RequestId{id};
  request.round = Round{1};
  return request;
}

PullAnswer DataFor(uint64_t id) {
  PullAnswer answer = AnswerTo(RequestOf(id), wire::Verdict::kData);
  answer.round = Round{1};
  return answer;
}

PipeFrame PieceOf(uint64_t id, uint64_t segment_bytes, uint64_t offset, std::string data) {
  wire::PushFrame push{MakeAnswerFrame(kReceiveToken, DataFor(id), segment_bytes).frame, offset, 1};
  push.answer.header.type = static_cast<uint16_t>(wire::FrameType::kPush);
  return FrameOf(push, std::move(data));
}

TEST(StreamLinks, APeerThatDoesNotReadHoldsLittleAndLosesItsPipe) {
  StreamOptions options;
  options.unsent_bytes_max = 1 << 20;
  ScriptedStream stream(options);
  stream.links.Connect({kPeer, "there", 4, kReceiveToken});
  const std::vector<std::byte> segment(8 << 20);
  stream.links.Send(DataFor(1), HostRegion(segment), SendId{1});
  stream.Settle();
  EXPECT_LT(stream.pipes[0]->unsent_bytes(), 400'000U);
  EXPECT_TRUE(stream.sends_ended.empty());

  for (int k = 0; k < 20'000; ++k)
    stream.links.Answer(AnswerTo(RequestOf(2), wire::Verdict::kBusy));
  EXPECT_LT(stream.pipes[0]->unsent_bytes(), options.unsent_bytes_max + 1000);
  stream.Settle();
  EXPECT_EQ(stream.sends_ended, (std::map<SendId, bool>{{SendId{1}, false}}));
  EXPECT_EQ(stream.pipes[0].use_count(), 1);
}

TEST(StreamLinks, AcceptedPipesAreLimitedForEachPeerAndInAll) {
  StreamOptions options;
  options.accepted_max = 6;
  ScriptedStream stream(options);
  for (int k = 0; k < 6; ++k) stream.links.Accept(kPeer, stream.NewPipe());
  for (uint64_t k = 2; k < 6; ++k) stream.links.Accept({k, k}, stream.NewPipe());
  std::vector<bool> kept;
  kept.reserve(stream.pipes.size());
  for (const auto& pipe : stream.pipes) kept.push_back(pipe.use_count() > 1);
  EXPECT_EQ(kept, (std::vector{false, false, true, true, true, true, true, true, false, false}));
}

TEST(StreamLinks, AnIdlePipeMakesRoomForANewOne) {
  StreamOptions options;
  options.dialed_max = 2;
  ScriptedStream stream(options);
  std::vector<std::byte> landing(10);
  for (uint64_t k = 1; k <= 3; ++k) {
    stream.links.Connect({{k, k}, "there", 4, k});
    stream.links.Pull(RequestOf(k, {k, k}), HostRegion(landing));
    if (k == 2) stream.links.Cancel(RequestId{k});
  }
  EXPECT_FALSE(stream.pipes[0]->is_closed()) << "it has an open pull";
  EXPECT_TRUE(stream.pipes[1]->is_closed());
  stream.links.Sweep();
  stream.links.Sweep();
  EXPECT_EQ(stream.pipes[1].use_count(), 1) << "its other end never answers the close";
}

TEST(StreamLinks, APieceOutOfOrderFailsThePull) {
  ScriptedStream stream({});
  stream.links.Connect({kPeer, "there", 4, kReceiveToken});
  std::vector<std::byte> landing(8);
  stream.links.Pull(RequestOf(1), HostRegion(landing));
  stream.pipes[0]->Bring(PieceOf(1, 8, 0, "abcd"));
  stream.pipes[0]->Bring(PieceOf(1, 8, 0, "abcd"));
  stream.Settle();
  EXPECT_EQ(stream.pulls_ended.at(RequestId{1}), PullEnd::kFailed);
  EXPECT_EQ(stream.refusals, std::vector{FrameRefusal::kUnfitting});
}

TEST(StreamLinks, AnIdlePipeThatBreaksIsDialedAgainWithoutNotice) {
  ScriptedStream stream({});
  stream.links.Connect({kPeer, "there", 4, kReceiveToken});
  std::vector<std::byte> landing(4);
  for (uint64_t id = 1; id <= 2; ++id) {
    stream.links.Pull(RequestOf(id), HostRegion(landing));
    stream.pipes.at(id - 1)->Bring(PieceOf(id, 4, 0, "abcd"));
    stream.pipes.at(id - 1)->Break();
    stream.Settle();
    EXPECT_EQ(stream.pulls_ended.at(RequestId{id}), PullEnd::kLanded);
  }
  EXPECT_EQ(stream.links_down, 0);
}

}  // namespace
}  // namespace weightmesh
