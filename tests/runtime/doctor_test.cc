// Port trials and test pulls, which the doctors of other daemons ask for.
#include <arpa/inet.h>
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <future>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "daemon/runtime/doctor/test_pulls.h"
#include "daemon/runtime/reach/port_trials.h"
#include "daemon/transport/loopback.h"

namespace weightmesh {
namespace {

// A port on 127.0.0.1, which refuses connections unless it `listens`.
struct Port {
  explicit Port(bool listens) : socket(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0)) {
    sockaddr_in bound{};
    bound.sin_family = AF_INET;
    bound.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    socklen_t size = sizeof bound;
    auto* const any = reinterpret_cast<sockaddr*>(&bound);
    EXPECT_EQ(bind(socket.get(), any, size), 0);
    EXPECT_EQ(getsockname(socket.get(), any, &size), 0);
    EXPECT_TRUE(!listens || listen(socket.get(), 1) == 0);
    address = "127.0.0.1:" + std::to_string(ntohs(bound.sin_port));
  }
  const FileDescriptor socket;
  std::string address;
};

TEST(PortTrials, OnePortThatAnswersIsEnough) {
  const Port open(true), closed(false);
  const std::unique_ptr<Executor> executor = *Executor::Create();
  PortTrials ports(executor.get());
  std::thread loop([&] { executor->RunUntilStopped(); });
  const auto problem = [&](const std::vector<std::string>& addresses) {
    std::promise<std::string> answer;
    executor->Post(
        [&] { ports.Try(addresses, [&](const std::string& text) { answer.set_value(text); }); });
    return answer.get_future().get();
  };
  EXPECT_EQ(problem({open.address}), "");
  EXPECT_EQ(problem({closed.address, open.address}), "");
  EXPECT_EQ(problem({closed.address, closed.address}), "Connection refused");
  EXPECT_EQ(problem({"a name:1"}), "Invalid argument") << "no name server is asked";
  EXPECT_EQ(problem({}), "");
  executor->Stop();
  loop.join();
}

// The data plane and the test pulls of one daemon. Its loop does not run, so no turn ends.
struct Side {
  Side(const LoopbackHub& hub, uint64_t k) : id{k, k} {
    const NodeInfo self{id, k, "node:1", "test"};
    data_plane = std::make_unique<DataPlane>(
        self, RemoteTransport{"loopback", std::make_unique<LoopbackTransport>(hub), {}},
        executor.get(), [this](const Event& event) {
          if (!pulls->ServeIfTest(event)) pulls->Observe(event);
        });
    EXPECT_TRUE(data_plane->Start().ok());
    devices = std::make_unique<SnapshotDevices>(SnapshotDevicesOptions{}, data_plane.get());
    pulls = *TestPulls::Create(devices.get(), data_plane.get(), executor.get());
  }
  ~Side() {
    pulls->Stop();
    data_plane->Stop();
  }

  // Pulls one piece, and returns the problem.
  std::string PullFrom(Side* source) {
    if (source != this) {
      EXPECT_TRUE(data_plane->Link(source->data_plane->OfferTo(id)).ok());
      EXPECT_TRUE(source->data_plane->Link(data_plane->OfferTo(source->id)).ok());
    }
    std::string answer = "none yet";
    pulls->Pull(source->id, /*halvings=*/0, *TestMemory::Make(devices->host(), data_plane.get()),
                [&answer](std::string problem) { answer = std::move(problem); });
    while (answer == "none yet") {
      executor->RunPostedSoFar();
      source->executor->RunPostedSoFar();
      std::this_thread::yield();
    }
    return answer;
  }

  const NodeId id;
  const std::unique_ptr<Executor> executor = *Executor::Create();
  std::unique_ptr<DataPlane> data_plane;
  std::unique_ptr<SnapshotDevices> devices;
  std::unique_ptr<TestPulls> pulls;
};

TEST(TestPulls, ASourceServesOneReaderAtATime) {
  const LoopbackHub hub;
  Side source(hub, 1), first(hub, 2), second(hub, 3);
  EXPECT_EQ(first.PullFrom(&source), "");
  EXPECT_EQ(first.PullFrom(&source), "");
  EXPECT_EQ(second.PullFrom(&source),
            "it is busy: another daemon measures it, or a trainer attaches");
  EXPECT_EQ(second.PullFrom(&first), "");
  EXPECT_EQ(second.PullFrom(&second), "") << "inside one daemon";
}

}  // namespace
}  // namespace weightmesh
