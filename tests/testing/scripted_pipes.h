// A test fixture for the gRPC stream transport without gRPC. It runs StreamLinks on the test's
// thread, with fake pipes through which the test reads and injects frames.
//
// A *pipe* is one bidirectional gRPC call that carries frames between two daemons, and a *pull* is
// a request for a peer's data. StreamLinks is the transport's logic. With a ScriptedPipe the test
// plays the peer: Bring delivers a frame to the transport, and Drain collects those that it wrote.
#pragma once

#include <deque>
#include <map>
#include <memory>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "daemon/core/base/check.h"
#include "daemon/transport/stream/stream_links.h"

namespace weightmesh {

class ScriptedPipe final : public Pipe {
 public:
  void Bring(PipeFrame frame) {
    incoming_.push_back(std::move(frame));
    wake_();
  }
  // Returns the frames written so far, and acts as if the peer had read them all.
  std::vector<PipeFrame> Drain() {
    unsent_ = 0;
    wake_();
    return std::exchange(written_, {});
  }
  void Break() {
    ended_ = "broken by the test";
    wake_();
  }
  bool is_closed() const { return is_closed_; }

  void SetWake(std::function<void()> wake) override { wake_ = std::move(wake); }
  std::optional<PipeFrame> Read() override {
    if (incoming_.empty()) return std::nullopt;
    PipeFrame frame = std::move(incoming_.front());
    incoming_.pop_front();
    return frame;
  }
  void Write(absl::string_view head, absl::Span<const absl::string_view> data) override {
    written_.push_back({std::string(head), PipeData(JoinParts(data))});
    unsent_ += head.size() + written_.back().data.size();
    ++unflushed_;
  }
  void Flush() override {
    if (unflushed_ > 0) messages.push_back(std::exchange(unflushed_, 0));
  }
  size_t unsent_bytes() const override { return unsent_; }
  void Close(const absl::Status& /*reason*/) override { is_closed_ = true; }
  std::optional<std::string> end() const override {
    return incoming_.empty() ? ended_ : std::nullopt;
  }
  bool is_trusted() const override { return trusted; }
  bool is_outdated() const override { return outdated; }

  bool trusted = true;
  bool outdated = false;
  std::vector<size_t> messages;  // the number of frames in each flushed message

 private:
  std::function<void()> wake_ = [] {};
  std::deque<PipeFrame> incoming_;
  std::vector<PipeFrame> written_;
  size_t unsent_ = 0;
  size_t unflushed_ = 0;
  bool is_closed_ = false;
  std::optional<std::string> ended_;
};

// StreamLinks on scripted pipes. Records its callbacks, and checks that no pull or send ends twice.
class ScriptedStream final : private TransportSink, private StreamLinks::Observer {
 public:
  explicit ScriptedStream(StreamOptions options)
      : options_(std::move(options)), links(&options_, this, this) {
    options_.dial = [this](NodeId /*node*/, const std::string& /*target*/) { return NewPipe(); };
  }

  std::shared_ptr<ScriptedPipe> NewPipe() {
    return pipes.emplace_back(std::make_shared<ScriptedPipe>());
  }
  // Lets the transport handle every pipe that has news, until none is left.
  void Settle() {
    while (!woken_.empty()) links.Handle(links.Fetch(woken_.extract(woken_.begin()).value()));
    links.Flush();
  }

 private:
  void OnPullRequest(const PullRequest& request) override { requests.push_back(request); }
  void OnPullCancel(NodeId /*peer*/, RequestId /*request_id*/) override {}
  void OnPullAnswer(const PullAnswer& answer) override {
    WEIGHTMESH_CHECK(!pulls_ended.contains(answer.request_id), "an answer after the end");
    WEIGHTMESH_CHECK(++answers_[answer.request_id] <= kAnswersPerPullMax, "too many answers");
  }
  void OnPullEnded(RequestId request_id, PullEnd end) override {
    WEIGHTMESH_CHECK(pulls_ended.emplace(request_id, end).second, "a pull ends twice");
  }
  void OnSendEnded(SendId send_id, bool sent) override {
    WEIGHTMESH_CHECK(sends_ended.emplace(send_id, sent).second, "a send ends twice");
  }
  void OnLinkDown(NodeId /*peer*/, absl::string_view /*reason*/) override { ++links_down; }
  void OnFrameRefused(NodeId /*peer*/, FrameRefusal reason) override { refusals.push_back(reason); }
  void Wake(StreamLinks::PipeId pipe) override { woken_.insert(pipe); }
  void PathChanged(NodeId /*peer*/, std::optional<PathReport> /*path*/) override {}
  void FrameRefused() override {}
  void AnswerUnasked() override {}

  StreamOptions options_;
  std::set<StreamLinks::PipeId> woken_;
  std::map<RequestId, uint32_t> answers_;

 public:
  std::vector<std::shared_ptr<ScriptedPipe>> pipes;  // dialed and accepted ones, the oldest first
  std::vector<PullRequest> requests;
  std::map<RequestId, PullEnd> pulls_ended;
  std::map<SendId, bool> sends_ended;
  std::vector<FrameRefusal> refusals;
  int links_down = 0;
  StreamLinks links;
};

// Builds a frame from the raw bytes of the struct `head`, and a payload.
template <typename Head>
PipeFrame FrameOf(const Head& head, std::string data = "") {
  return {std::string(reinterpret_cast<const char*>(&head), sizeof head),
          PipeData(std::move(data))};
}

}  // namespace weightmesh
