// The links of a daemon, as its core creates and drops them.
#include "daemon/runtime/loop/data_plane.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <chrono>
#include <memory>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "daemon/transport/loopback.h"

namespace weightmesh {
namespace {

NodeInfo InfoOf(uint64_t k) {
  return NodeInfo{NodeId{k, k}, 100 + k, "node" + std::to_string(k) + ":7070", "test"};
}

// The executor and the links of one daemon, over an in-process transport.
struct Side {
  Side(const LoopbackHub& hub, uint64_t k)
      : data_plane(InfoOf(k), {"loopback", std::make_unique<LoopbackTransport>(hub), {}},
                   executor.get(), [](const Event&) {}) {
    EXPECT_TRUE(data_plane.Start().ok());
  }

  std::unique_ptr<Executor> executor = *Executor::Create();
  DataPlane data_plane;
};

// Waits, because the transport's thread reports paths.
bool AwaitPathTo(const DataPlane& data_plane, NodeId peer, bool wanted) {
  for (int k = 0; k < 4000; ++k) {
    bool there = false;
    for (const PathReport& path : data_plane.Paths()) there |= path.peer == peer;
    if (there == wanted) return true;
    std::this_thread::sleep_for(std::chrono::milliseconds(5));
  }
  return false;
}

TEST(DataPlane, AForgottenPeersLinkIsClosedAndItsTokensAreNew) {
  LoopbackHub hub;
  Side ours(hub, 1), theirs(hub, 2);
  const NodeId peer = InfoOf(2).node_id;
  ASSERT_TRUE(ours.data_plane.Link(theirs.data_plane.OfferTo(InfoOf(1).node_id)).ok());
  ASSERT_TRUE(AwaitPathTo(ours.data_plane, peer, true));
  const uint64_t token = ours.data_plane.OfferTo(peer).token;
  EXPECT_EQ(ours.data_plane.OfferTo(peer).token, token);

  ours.data_plane.Forget(peer);
  EXPECT_TRUE(AwaitPathTo(ours.data_plane, peer, false)) << "its link is still open";
  EXPECT_NE(ours.data_plane.OfferTo(peer).token, token);
}

// A transport whose thread seems to hang, as after a fault of a driver.
class HangingTransport : public LoopbackTransport {
 public:
  using LoopbackTransport::LoopbackTransport;
  uint64_t turns() const override { return hangs ? 1 : LoopbackTransport::turns(); }
  bool hangs = false;
};

TEST(DataPlane, KnowsWhetherTheThreadsOfItsTransportsWork) {
  LoopbackHub hub;
  const std::unique_ptr<Executor> executor = *Executor::Create();
  auto owned = std::make_unique<HangingTransport>(hub);
  HangingTransport* const transport = owned.get();
  DataPlane data_plane(InfoOf(1), {"loopback", std::move(owned), {}}, executor.get(),
                       [](const Event&) {});
  ASSERT_TRUE(data_plane.Start().ok());
  const auto have_turned = [&] {
    for (int k = 0; k < 4000; ++k) {
      if (data_plane.HaveTurned()) return true;
      std::this_thread::sleep_for(std::chrono::milliseconds(5));
    }
    return false;
  };
  EXPECT_TRUE(have_turned());
  EXPECT_TRUE(have_turned()) << "also when there is nothing to do";
  transport->hangs = true;
  data_plane.HaveTurned();
  for (int k = 0; k < 10; ++k) EXPECT_FALSE(data_plane.HaveTurned());
  transport->hangs = false;
  EXPECT_TRUE(have_turned());
}

// As RDMA with too little locked memory.
class SmallMemoryTransport : public LoopbackTransport {
 public:
  using LoopbackTransport::LoopbackTransport;
  absl::Status Register(const MemoryRegion& memory) override {
    if (memory.bytes > 1 << 20) return absl::ResourceExhaustedError("too little locked memory");
    return LoopbackTransport::Register(memory);
  }
};

// Two daemons on this thread, with in-process transports that stand for their paths.
class TwoPaths : public testing::Test {
 protected:
  std::unique_ptr<DataPlane> Make(uint64_t k, bool has_rdma, bool has_stream) {
    RemotePaths remote;
    remote.kind = "loopback";
    for (RemotePath& path : remote.paths.values) path.offer.problem = "left out";
    if (has_rdma) remote.paths[DataPath::kRdma] = {std::make_unique<SmallMemoryTransport>(hub_)};
    if (has_stream) remote.paths[DataPath::kStream] = {std::make_unique<LoopbackTransport>(hub_)};
    auto made =
        std::make_unique<DataPlane>(InfoOf(k), std::move(remote), executor_.get(),
                                    [this](const Event& event) { events_.push_back(event); });
    EXPECT_TRUE(made->Start().ok());
    return made;
  }
  bool Await(const std::function<bool()>& condition) {
    for (int k = 0; k < 4000 && !condition(); ++k) {
      executor_->RunPostedSoFar();
      std::this_thread::sleep_for(std::chrono::milliseconds(5));
    }
    return condition();
  }
  // Links the two, and returns the path by which a pull of `reader` comes to `source`.
  DataPath PathOfAPull(DataPlane* reader, DataPlane* source) {
    EXPECT_TRUE(source->Accept(reader->OfferTo(kSource)).ok());
    EXPECT_TRUE(reader->Link(source->OfferTo(InfoOf(1).node_id)).ok());
    bool is_settled = false;
    reader->AwaitPath(kSource, absl::Hours(1), [&is_settled] { is_settled = true; });
    EXPECT_TRUE(Await([&is_settled] { return is_settled; }));
    EXPECT_TRUE(events_.empty()) << "the core sees nothing of a trial";
    EXPECT_TRUE(reader->Register(HostRegion(landing_)).ok());
    PullRequest request;
    request.peer = kSource;
    request.request_id = RequestId{1};
    request.run_key = 7;
    reader->Pull(request, HostRegion(landing_));
    EXPECT_TRUE(Await([this] { return !events_.empty(); }));
    return std::get<PullRequested>(events_.at(0)).request.path;
  }

  const NodeId kSource = InfoOf(2).node_id;
  const LoopbackHub hub_;
  const std::unique_ptr<Executor> executor_ = *Executor::Create();
  std::vector<Event> events_;
  const std::vector<std::byte> landing_ = std::vector<std::byte>(100);
  const std::vector<std::byte> arena_ = std::vector<std::byte>(2 << 20);
};

TEST_F(TwoPaths, ALinkTakesTheBestPathThatPassesItsTrial) {
  const auto reader = Make(1, true, true);
  const auto source = Make(2, true, true);
  EXPECT_EQ(PathOfAPull(reader.get(), source.get()), DataPath::kRdma);
}

TEST_F(TwoPaths, MemoryThatRdmaRefusesAtTheSourceLeadsToTheNextPath) {
  const auto reader = Make(1, true, true);
  const auto source = Make(2, true, true);
  ASSERT_TRUE(source->Register(HostRegion(arena_)).ok());
  EXPECT_EQ(source->WhyNot(DataPath::kRdma), "too little locked memory");
  EXPECT_EQ(PathOfAPull(reader.get(), source.get()), DataPath::kStream);
  EXPECT_THAT(reader->Paths()[0].reason, testing::HasSubstr("not rdma: the other daemon cannot"));
  source->Unregister(HostRegion(arena_));
  EXPECT_EQ(source->WhyNot(DataPath::kRdma), "");
}

TEST_F(TwoPaths, WithRdmaAloneItsFaultsAreErrors) {
  const auto strict = Make(1, true, false);
  EXPECT_EQ(strict->Register(HostRegion(arena_)).message(), "too little locked memory");
  const absl::Status linked = strict->Link(Make(2, false, true)->OfferTo(InfoOf(1).node_id));
  EXPECT_THAT(std::string(linked.message()), testing::HasSubstr("not rdma: the other daemon says"));
}

}  // namespace
}  // namespace weightmesh
