// Tests the resource limits of the gRPC stream transport, against peers that do not read, open too
// many streams, or send malformed pieces of a segment.
//
// A *pipe* is one bidirectional gRPC call that carries frames between two daemons, and a *pull* is
// a request for a peer's data. The *reader* dials the pipe, and the *source* answers with a
// *segment* (slice of the model) in pieces. The pipes here are fakes: Bring delivers a frame from
// the peer, Drain collects what the transport has written, and `messages` has the number of frames
// in each gRPC message. Settle lets the transport handle all that is pending. A pipe's use_count()
// is 1 once the transport has dropped it.
#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>

#include "daemon/transport/sent_frame.h"
#include "daemon/transport/stream/poll_pause.h"
#include "daemon/transport/stream/short_sends.h"
#include "tests/testing/scripted_pipes.h"

namespace weightmesh {
namespace {

constexpr NodeId kPeer{1, 1};
constexpr uint64_t kReceiveToken = 5;

PeerLink LinkToPeer() {
  return {.node = kPeer, .address = "there", .send_token = 4, .receive_token = kReceiveToken};
}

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

// Returns a frame with the bytes at `offset` of the segment that answers pull `id`.
PipeFrame PieceOf(uint64_t id, uint64_t segment_bytes, uint64_t offset, std::string data) {
  wire::PushFrame push{MakeAnswerFrame(kReceiveToken, DataFor(id), segment_bytes).frame, offset, 1};
  push.answer.header.type = static_cast<uint16_t>(wire::FrameType::kPush);
  return FrameOf(push, std::move(data));
}

TEST(StreamLinks, APeerThatDoesNotReadHoldsLittleAndLosesItsPipe) {
  StreamOptions options;
  options.unsent_bytes_max = 1 << 20;
  ScriptedStream stream(options);
  stream.links.Connect(LinkToPeer());
  const std::vector<std::byte> segment(8 << 20);
  stream.links.Send(DataFor(1), HostRegion(segment), SendId{1});
  stream.Settle();
  // A pipe queues at most 384 KiB of a segment.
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
  options.accepted_per_peer_max = 4;
  ScriptedStream stream(options);
  for (int k = 0; k < 6; ++k) stream.links.Accept(kPeer, stream.NewPipe());
  for (uint64_t k = 2; k < 6; ++k) stream.links.Accept({k, k}, stream.NewPipe());
  // A peer beyond its own limit loses its oldest pipes. Beyond the total limit, new ones are
  // refused.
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
    stream.links.Connect({.node = {k, k}, .address = "there", .send_token = 4, .receive_token = k});
    stream.links.Pull(RequestOf(k, {k, k}), HostRegion(landing));
    if (k == 2) stream.links.Cancel(RequestId{k});
  }
  EXPECT_FALSE(stream.pipes[0]->is_closed()) << "it has an open pull";
  EXPECT_TRUE(stream.pipes[1]->is_closed());
  // The second Sweep drops a pipe that is still closing.
  stream.links.Sweep();
  stream.links.Sweep();
  EXPECT_EQ(stream.pipes[1].use_count(), 1) << "its other end never answers the close";
}

TEST(StreamLinks, APieceOutOfOrderFailsThePull) {
  ScriptedStream stream({});
  stream.links.Connect(LinkToPeer());
  std::vector<std::byte> landing(8);
  stream.links.Pull(RequestOf(1), HostRegion(landing));
  stream.pipes[0]->Bring(PieceOf(/*id=*/1, /*segment_bytes=*/8, /*offset=*/0, "abcd"));
  stream.pipes[0]->Bring(PieceOf(/*id=*/1, /*segment_bytes=*/8, /*offset=*/0, "abcd"));
  stream.Settle();
  EXPECT_EQ(stream.pulls_ended.at(RequestId{1}), PullEnd::kFailed);
  EXPECT_EQ(stream.refusals, std::vector{FrameRefusal::kUnfitting});
}

TEST(StreamLinks, AnIdlePipeThatBreaksIsDialedAgainWithoutNotice) {
  ScriptedStream stream({});
  stream.links.Connect(LinkToPeer());
  std::vector<std::byte> landing(4);
  for (uint64_t id = 1; id <= 2; ++id) {
    stream.links.Pull(RequestOf(id), HostRegion(landing));
    stream.pipes.at(id - 1)->Bring(PieceOf(id, /*segment_bytes=*/4, /*offset=*/0, "abcd"));
    stream.pipes.at(id - 1)->Break();
    stream.Settle();
    EXPECT_EQ(stream.pulls_ended.at(RequestId{id}), PullEnd::kLanded);
  }
  EXPECT_EQ(stream.links_down, 0);
}

// The reader confirms each segment with a *reply*. It holds that back until the pipe's next frame
// or FlushReplies, so that the reply and the next requests share one message.
TEST(StreamLinks, TheReplyToASegmentLeavesWithTheNextRequests) {
  ScriptedStream stream({});
  stream.links.Connect(LinkToPeer());
  std::vector<std::byte> landing(4);
  stream.links.Pull(RequestOf(1), HostRegion(landing));
  stream.Settle();
  ScriptedPipe& pipe = *stream.pipes[0];
  pipe.Bring(PieceOf(/*id=*/1, /*segment_bytes=*/4, /*offset=*/0, "abcd"));
  stream.Settle();
  EXPECT_EQ(pipe.messages, (std::vector<size_t>{1}));
  stream.links.Pull(RequestOf(2), HostRegion(landing));
  stream.links.Pull(RequestOf(3), HostRegion(landing));
  stream.links.FlushReplies();
  EXPECT_EQ(pipe.messages, (std::vector<size_t>{1, 3}));

  pipe.Bring(PieceOf(/*id=*/2, /*segment_bytes=*/4, /*offset=*/0, "abcd"));
  stream.Settle();
  EXPECT_TRUE(stream.links.holds_replies());
  stream.links.FlushReplies();
  EXPECT_EQ(pipe.messages, (std::vector<size_t>{1, 3, 1})) << "no request has followed";
}

TEST(StreamLinks, ALargeFirstSegmentIsAnnouncedInAMessageOfItsOwn) {
  ScriptedStream stream({});
  stream.links.Connect(LinkToPeer());
  const std::vector<std::byte> segment(32 << 10);
  for (uint64_t id = 1; id <= 2; ++id) {
    stream.links.Send(DataFor(id), HostRegion(segment), SendId{id});
    stream.Settle();
  }
  EXPECT_EQ(stream.pipes[0]->messages, (std::vector<size_t>{1, 1, 1}));
  EXPECT_EQ(stream.pipes[0]->Drain().at(0).data.size(), 0U);
}

// How many of `count` segments of 128 KiB a pipe is given at once. It gets half of the bytes that
// wait, but at most 384 KiB.
size_t SegmentsQueuedOf(uint64_t count) {
  ScriptedStream stream({});
  stream.links.Connect(LinkToPeer());
  const std::vector<std::byte> segment(128 << 10);
  for (uint64_t id = 1; id <= count; ++id) {
    stream.links.Send(DataFor(id), HostRegion(segment), SendId{id});
  }
  return stream.pipes[0]->unsent_bytes() / segment.size();
}

TEST(StreamLinks, AMessageIsLargeOnlyIfOthersFollowIt) {
  EXPECT_EQ(SegmentsQueuedOf(2), 1U);
  EXPECT_EQ(SegmentsQueuedOf(4), 2U);
  EXPECT_EQ(SegmentsQueuedOf(100), 3U);
}

// A *datagram* is a message between trainers, which a pull can fetch in place of a segment.
TEST(StreamLinks, ADatagramLeavesWholeAndTheNextOneWaits) {
  ScriptedStream stream({});
  stream.links.Connect(LinkToPeer());
  stream.links.Accept(kPeer, stream.NewPipe());
  const std::vector<std::byte> datagram(1 << 20);
  for (uint64_t id = 1; id <= 2; ++id) {
    PullRequest request = RequestOf(id);
    request.oldest_round = Round{wire::kDatagram};
    stream.pipes[0]->Bring(
        FrameOf(MakeRequestFrame(kReceiveToken, request, /*takes_push=*/true).frame));
    stream.Settle();
    stream.links.Send(DataFor(id), HostRegion(datagram), SendId{id});
    EXPECT_EQ(stream.pipes[0]->unsent_bytes() >> 16, datagram.size() >> 16);
  }
}

void BringRequest(ScriptedPipe* pipe, uint64_t id) {
  pipe->Bring(FrameOf(MakeRequestFrame(kReceiveToken, RequestOf(id), /*takes_push=*/true).frame));
}

TEST(StreamLinks, AnswersTakeThePipeOfTheirRequestWhileThatIsRemembered) {
  StreamOptions options;
  options.requests_max = 3;
  ScriptedStream stream(options);
  stream.links.Connect(LinkToPeer());
  for (int k = 0; k < 2; ++k) stream.links.Accept(kPeer, stream.NewPipe());
  BringRequest(stream.pipes[0].get(), 1);
  BringRequest(stream.pipes[0].get(), 2);
  BringRequest(stream.pipes[1].get(), 3);
  stream.Settle();
  const std::vector<std::byte> segment(10);
  stream.links.Answer(AnswerTo(RequestOf(1), wire::Verdict::kWaiting));
  stream.links.Send(DataFor(1), HostRegion(segment), SendId{1});
  stream.links.Send(DataFor(3), HostRegion(segment), SendId{3});
  EXPECT_EQ(stream.pipes[0]->Drain().size(), 2U);
  EXPECT_EQ(stream.pipes[1]->Drain().size(), 1U);

  for (uint64_t id = 4; id <= 6; ++id) BringRequest(stream.pipes[1].get(), id);
  stream.Settle();
  stream.links.Send(DataFor(2), HostRegion(segment), SendId{2});
  EXPECT_EQ(stream.pipes[1]->Drain().size(), 1U) << "the limit was reached";
}

// A reader that keeps 32 pulls open at a source 100 ms away. Each pipe carries one in that time.
class FarReader {
 public:
  static constexpr uint64_t kSegmentBytes = 64 << 10;

  explicit FarReader(StreamOptions options = {}) : stream(std::move(options)) {
    stream.links.Connect(LinkToPeer());
  }

  void Run(int round_trips) {
    for (int trip = 0; trip < round_trips; ++trip) {
      while (last_id_ - stream.pulls_ended.size() < 32) Pull();
      stream.links.SetTime(now_ += absl::Milliseconds(100));
      for (size_t k = 0; k < stream.pipes.size(); ++k) {
        for (const PipeFrame& frame : stream.pipes[k]->Drain()) {
          wire::PullRequestFrame request{};
          if (frame.head.size() != sizeof request) continue;
          std::memcpy(&request, frame.head.data(), sizeof request);
          asked_[k].push_back(request.request_id);
          stream.pipes[k]->Bring(PieceOf(request.request_id, kSegmentBytes, /*offset=*/0, ""));
        }
        if (asked_[k].empty()) continue;
        stream.pipes[k]->Bring(PieceOf(asked_[k].front(), kSegmentBytes, /*offset=*/0,
                                       std::string(kSegmentBytes, 'x')));
        asked_[k].pop_front();
      }
      stream.Settle();
    }
    for (const auto& [id, end] : stream.pulls_ended) EXPECT_EQ(end, PullEnd::kLanded);
  }

  ScriptedStream stream;

 private:
  void Pull() {
    PullRequest request = RequestOf(++last_id_);
    request.round_trip_us = 100'000;
    stream.links.Pull(request, HostRegion(landing_));
  }

  std::vector<std::byte> landing_ = std::vector<std::byte>(kSegmentBytes);
  std::map<size_t, std::deque<uint64_t>> asked_;  // by the pipe that will carry the answer
  uint64_t last_id_ = 0;
  absl::Time now_;
};

TEST(StreamLinks, AFarSourceGetsMorePipesAndAllCarryData) {
  FarReader reader;
  reader.Run(150);
  EXPECT_EQ(reader.stream.pipes.size(), kPipesOfLinkMax);
  const size_t before = reader.stream.pulls_ended.size();
  reader.Run(10);
  EXPECT_EQ(reader.stream.pulls_ended.size() - before, 10 * kPipesOfLinkMax);
}

TEST(StreamLinks, MorePipesLeaveRoomForOtherSources) {
  StreamOptions options;
  // Further pipes to one peer are dialed only up to half of this limit.
  options.dialed_max = 6;
  FarReader reader(options);
  reader.Run(150);
  EXPECT_EQ(reader.stream.pipes.size(), 3U);
}

// To save processor time, gRPC pauses between its polls of the sockets while data arrives slowly.
TEST(StreamLinks, PollsPauseOnlyWhileDataIsExpected) {
  constexpr size_t kBytes = 200'000;
  ScriptedStream stream({});
  stream.links.Connect(LinkToPeer());
  std::vector<std::byte> landing(kBytes);
  for (uint64_t id = 1; id <= 2; ++id) stream.links.Pull(RequestOf(id), HostRegion(landing));
  stream.links.SetTime(absl::UnixEpoch() + absl::Seconds(1));
  stream.pipes[0]->Bring(PieceOf(/*id=*/1, kBytes, /*offset=*/0, std::string(kBytes, 'x')));
  stream.Settle();
  EXPECT_GT(stream.links.poll_pause(), absl::ZeroDuration());
  const PullAnswer waits = AnswerTo(RequestOf(2), wire::Verdict::kWaiting);
  stream.pipes[0]->Bring(FrameOf(MakeAnswerFrame(kReceiveToken, waits, 0).frame));
  stream.Settle();
  EXPECT_EQ(stream.links.poll_pause(), absl::ZeroDuration());
}

// ShortenSend keeps gRPC's writes below 64 KiB, which is 7 of its TLS buffers. MSG_EOR keeps the
// kernel from joining two writes again.
TEST(ShortSends, ConcernOnlyRunsOfTlsBuffers) {
  const auto shortened = [](std::vector<iovec> parts) {
    msghdr message{};
    message.msg_iov = parts.data();
    message.msg_iovlen = parts.size();
    const int flags = ShortenSend(&message);
    return std::pair<size_t, int>(message.msg_iovlen, flags);
  };
  using Result = std::pair<size_t, int>;
  const iovec buffer{nullptr, 8192};
  EXPECT_EQ(shortened(std::vector(30, buffer)), Result(7, MSG_EOR));
  EXPECT_EQ(shortened(std::vector(3, buffer)), Result(3, MSG_EOR));
  EXPECT_EQ(shortened({{nullptr, 100'000}}), Result(1, 0)) << "a message to a trainer";
  EXPECT_EQ(shortened({{nullptr, 16}, {nullptr, 65'536}}), Result(2, 0)) << "UCX";
}

// PollPauseFor(requested bytes, bytes a second) is the time in which an eighth of those bytes
// arrive, or at most 128 KiB. It is at most 3 ms, and 0 below 0.5 ms or 128 KiB requested.
TEST(PollPause, IsShortAgainstTheOpenPullsAndTheSocketsBuffers) {
  EXPECT_EQ(PollPauseFor(1'000'000, 25e6), absl::Milliseconds(3));
  EXPECT_EQ(PollPauseFor(200'000, 25e6), absl::Milliseconds(1));
  EXPECT_EQ(PollPauseFor(100'000'000, 131'072e3), absl::Milliseconds(1));
  EXPECT_EQ(PollPauseFor(100'000'000, 1e9), absl::ZeroDuration()) << "a fast link";
  EXPECT_EQ(PollPauseFor(100'000, 1e6), absl::ZeroDuration()) << "a small model";
  EXPECT_EQ(PollPauseFor(1'000'000, 0), absl::ZeroDuration()) << "no rate yet";
}

}  // namespace
}  // namespace weightmesh
