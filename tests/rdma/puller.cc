// A program for testing the UCX transport over RDMA without a daemon. Two of these run on two
// machines. Each repeatedly requests (*pulls*) a buffer from the other, and checks every byte.
//
// Usage: rdma_puller IP OWN_FILE PEER_FILE KIB PATIENCE_MS
//
// It writes its address to OWN_FILE, and reads the peer's from PEER_FILE. It prints a line for each
// pull: "landed" (intact), "WRONG", "failed", or "silent" if the pull has not ended within the
// timeout PATIENCE_MS. After the last two it cuts the link and connects again, as a daemon does,
// but without a pause. With a timeout of 0 it only serves. SIGTERM makes it stop the transport and
// exit with 0.
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <csignal>
#include <cstdint>
#include <cstdio>
#include <deque>
#include <filesystem>
#include <fstream>
#include <optional>
#include <sstream>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "daemon/core/base/check.h"
#include "daemon/core/base/mutex.h"
#include "daemon/transport/ucx/guards/contain_ucx.h"
#include "daemon/transport/ucx/ucx_transport.h"

namespace weightmesh {
namespace {

using Clock = std::chrono::steady_clock;
using std::chrono::milliseconds;

constexpr NodeId kPeer{1, 1};
constexpr uint64_t kToken = 7;
constexpr milliseconds kPause(200);  // between two pulls
constexpr milliseconds kPoll(20);

std::atomic<bool> stopping{false};

std::byte ByteAt(size_t position) { return static_cast<std::byte>(position % 251); }

class Puller : public TransportSink {
 public:
  Puller(Transport* transport, std::string peer_file, size_t bytes)
      : transport_(transport), peer_file_(std::move(peer_file)), source_(bytes), landing_(bytes) {
    for (size_t i = 0; i < bytes; ++i) source_[i] = ByteAt(i);
    WEIGHTMESH_CHECK(transport->Start(this).ok() && transport->Register(HostRegion(source_)).ok() &&
                         transport->Register(HostRegion(landing_)).ok(),
                     "the transport does not start");
  }

  // Connects to the peer's newest process.
  void Connect() {
    while (!stopping && !std::filesystem::exists(peer_file_)) std::this_thread::sleep_for(kPoll);
    std::ostringstream address;
    address << std::ifstream(peer_file_).rdbuf();
    transport_->Connect({kPeer, address.str(), kToken, kToken});
  }

  void PullOnce(milliseconds patience) {
    landing_.assign(landing_.size(), std::byte{0xff});
    PullRequest request;
    request.peer = kPeer;
    request.request_id = RequestId{++last_id_};
    transport_->Pull(request, HostRegion(landing_));
    const std::optional<PullEnd> end = Serve(patience);
    if (end == PullEnd::kLanded) {
      std::puts(landing_ == source_ ? "landed" : "WRONG");
    } else {
      transport_->Disconnect(kPeer, /*force=*/true);
      // A cut link must end the pull. If it does not, no line is printed, and the test fails.
      if (!end.has_value()) Serve(std::chrono::hours(1));
      std::puts(end.has_value() ? "failed" : "silent");
      Connect();
    }
    Serve(kPause);
  }

  // Answers requests until a pull ends, or `duration` is over.
  std::optional<PullEnd> Serve(milliseconds duration) {
    for (const auto end = Clock::now() + duration; !stopping && Clock::now() < end;) {
      std::deque<PullRequest> requests;
      std::optional<PullEnd> ended;
      {
        MutexLock lock(&mutex_);
        requests.swap(requests_);
        ended.swap(ended_);
      }
      for (const PullRequest& request : requests) {
        transport_->Send(AnswerTo(request, wire::Verdict::kData), HostRegion(source_),
                         SendId{++last_id_});
      }
      if (ended.has_value()) return ended;
      std::this_thread::sleep_for(kPoll);
    }
    return std::nullopt;
  }

  void OnPullRequest(const PullRequest& request) override {
    MutexLock lock(&mutex_);
    requests_.push_back(request);
  }
  void OnPullEnded(RequestId /*request_id*/, PullEnd end) override {
    MutexLock lock(&mutex_);
    ended_ = end;
  }
  void OnLinkDown(NodeId /*peer*/, absl::string_view reason) override {
    std::printf("down: %s\n", std::string(reason).c_str());
  }
  void OnPullCancel(NodeId /*peer*/, RequestId /*request_id*/) override {}
  void OnPullAnswer(const PullAnswer& /*answer*/) override {}
  void OnSendEnded(SendId /*send_id*/, bool /*sent*/) override {}
  void OnFrameRefused(NodeId /*peer*/, FrameRefusal /*reason*/) override {}

 private:
  Transport* const transport_;
  const std::string peer_file_;
  std::vector<std::byte> source_;
  std::vector<std::byte> landing_;
  uint64_t last_id_ = 0;

  Mutex mutex_;
  std::deque<PullRequest> requests_ ABSL_GUARDED_BY(mutex_);
  std::optional<PullEnd> ended_ ABSL_GUARDED_BY(mutex_);
};

int Run(const std::vector<std::string>& arguments) {
  WEIGHTMESH_CHECK(arguments.size() == 5, "usage: see the head of puller.cc");
  std::setvbuf(stdout, nullptr, _IOLBF, 0);
  ContainUcx([](const char* line, bool) { std::printf("UCX: %s\n", line); });
  std::signal(SIGTERM, [](int) { stopping = true; });
  UcxOptions options;
  options.control_ip = arguments[0];
  options.network = UcxNetwork::kRdma;
  const auto transport = NewUcxTransport(options);
  if (!transport.ok()) {
    std::printf("refused: %s\n", transport.status().ToString().c_str());
    return 1;
  }
  Puller puller(transport->get(), arguments[2], std::stoul(arguments[3]) << 10);
  std::ofstream(arguments[1] + ".new") << (*transport)->address();
  std::filesystem::rename(arguments[1] + ".new", arguments[1]);
  std::printf("open with UCX %s\n", (*transport)->settings().at("UCX version").c_str());
  puller.Connect();
  const milliseconds patience(std::stol(arguments[4]));
  while (!stopping) {
    if (patience.count() == 0) {
      puller.Serve(kPause);
    } else {
      puller.PullOnce(patience);
    }
  }
  (*transport)->Stop();
  return 0;
}

}  // namespace
}  // namespace weightmesh

int main(int argc, char** argv) { return weightmesh::Run({argv + 1, argv + argc}); }
