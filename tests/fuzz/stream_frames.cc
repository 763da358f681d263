// Fuzz target for the gRPC stream transport: peers send arbitrary frames, while this daemon pulls
// and sends. A *pipe* is one bidirectional gRPC call that carries frames between two daemons, and a
// *pull* is a request for a peer's data. The pipes here are fakes. Every pull and every send must
// end exactly once.
//
// The input is a list of steps: each has a byte for its kind, and then its values. Each pull's
// receive buffer (its *landing*) is a separate allocation, which is freed when the pull ends.
// AddressSanitizer therefore finds any write beyond the buffer, or after the pull's end.
#include <algorithm>

#include "daemon/transport/sent_frame.h"
#include "tests/fuzz/input.h"
#include "tests/testing/scripted_pipes.h"

namespace weightmesh::fuzz {
namespace {

constexpr int kPipeStepsMax = 128;
constexpr uint64_t kStreamPeers = 2;

// Limits that a short input can reach.
StreamOptions SmallLimits() {
  StreamOptions options;
  options.pulls_max = options.sends_max = 6;
  options.dialed_max = 2;
  options.accepted_max = 3;
  options.accepted_per_peer_max = 2;
  options.unsent_bytes_max = 300'000;
  return options;
}

class StreamFrames {
 public:
  explicit StreamFrames(Input* input) : input_(*input), stream_(SmallLimits()) {}

  void Run() {
    for (uint64_t k = 1; k <= kStreamPeers; ++k) Connect({k, k});
    for (int step = 0; step < kPipeStepsMax && !input_.AtEnd(); ++step) {
      One();
      stream_.Settle();
      std::erase_if(landings_,
                    [this](const auto& one) { return stream_.pulls_ended.contains(one.first); });
    }
    stream_.links.Stop();
    WEIGHTMESH_CHECK(stream_.pulls_ended.size() == pulls_, "a pull never ends");
    WEIGHTMESH_CHECK(stream_.sends_ended.size() == sends_, "a send never ends");
  }

 private:
  NodeId Peer() {
    const uint64_t k = 1 + input_.Byte() % kStreamPeers;
    return {k, k};
  }
  void Connect(NodeId peer) {
    stream_.links.Connect(
        {.node = peer, .address = "there", .send_token = 9, .receive_token = peer.low});
  }
  ScriptedPipe& AnyPipe() {
    if (stream_.pipes.empty()) stream_.links.Accept(Peer(), stream_.NewPipe());
    return *stream_.pipes[stream_.pipes.size() - 1 - input_.Byte() % stream_.pipes.size()];
  }
  static PullRequest Request(NodeId peer, uint64_t id) {
    PullRequest request;
    request.peer = peer;
    request.request_id = RequestId{id};
    return request;
  }
  // Returns an answer to one of the last four pulls, so that it often matches an open request.
  PullAnswer AnyAnswer() {
    const NodeId peer = Peer();
    const uint64_t id = pulls_ - input_.Byte() % 4;
    return AnswerTo(Request(peer, id), static_cast<wire::Verdict>(1 + input_.Byte() % 7));
  }

  void One() {
    switch (input_.Byte() % 12) {
      case 0: {
        std::vector<std::byte>& landing = landings_[RequestId{++pulls_}];
        landing.resize(1 + input_.Byte());
        return stream_.links.Pull(Request(Peer(), pulls_), HostRegion(landing));
      }
      case 1:
        return stream_.links.Cancel(AnyAnswer().request_id);
      case 2: {
        const MemoryRegion data = PartOf(HostRegion(segment_), 0, 1 + input_.Byte() * 2000U);
        return stream_.links.Send(AnyAnswer(), data, SendId{++sends_});
      }
      case 3:
        return BringPiece();
      case 4: {
        const PullAnswer answer = AnyAnswer();
        return AnyPipe().Bring(FrameOf(MakeAnswerFrame(answer.peer.low, answer, 0).frame));
      }
      case 5: {
        const NodeId peer = Peer();
        return AnyPipe().Bring(FrameOf(MakeRequestFrame(peer.low, Request(peer, 1), true).frame));
      }
      case 6: {
        const uint64_t push_id = sends_ - input_.Byte() % 4;
        const wire::PushEndFrame end{MakeHeader(wire::FrameType::kPushEnd, 0), 0, push_id, 1};
        return AnyPipe().Bring(FrameOf(end));
      }
      case 7: {
        std::string head = input_.Bytes(input_.Byte());
        std::string data = input_.Bytes(input_.Byte());
        return AnyPipe().Bring({std::move(head), PipeData(std::move(data))});
      }
      case 8:
        AnyPipe().Drain();
        return;
      default:
        return Disturb();
    }
  }

  void BringPiece() {
    PullAnswer answer = AnyAnswer();
    answer.verdict = wire::Verdict::kData;
    wire::PushFrame push{MakeAnswerFrame(answer.peer.low, answer, 1 + input_.Byte()).frame,
                         input_.Byte(), input_.Byte() % 2U};
    push.answer.header.type = static_cast<uint16_t>(wire::FrameType::kPush);
    std::string data(input_.Byte(), 'x');
    AnyPipe().Bring(FrameOf(push, std::move(data)));
  }

  void Disturb() {
    const uint8_t kind = input_.Byte() % 8;
    if (kind == 0) stream_.links.Accept(Peer(), stream_.NewPipe());
    if (kind == 1) AnyPipe().Break();
    if (kind == 2) AnyPipe().outdated = true;
    if (kind == 3) AnyPipe().trusted = false;
    if (kind == 4) Connect(Peer());
    if (kind == 5 || kind == 6) stream_.links.Disconnect(Peer(), /*force=*/kind == 5);
    if (kind == 7) stream_.links.Sweep();
  }

  Input& input_;
  const std::vector<std::byte> segment_ = std::vector<std::byte>(512'000);
  std::map<RequestId, std::vector<std::byte>> landings_;
  uint64_t pulls_ = 0;
  uint64_t sends_ = 0;
  ScriptedStream stream_;
};

}  // namespace
}  // namespace weightmesh::fuzz

extern "C" int LLVMFuzzerTestOneInput(const uint8_t* data, size_t size) {
  weightmesh::fuzz::Input input(data, size);
  weightmesh::fuzz::StreamFrames(&input).Run();
  return 0;
}
