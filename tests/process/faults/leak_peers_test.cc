// A daemon does not leak when hundreds of other daemons connect and vanish: afterwards it has as
// many descriptors, threads and mappings, and as much memory, as before.
//
// This process acts as the other daemons. It uses PeerService and UCX as a daemon does, and
// vanishes without leaving.
#include <gtest/gtest.h>
#include <signal.h>

#include <atomic>
#include <memory>
#include <string>
#include <vector>

#include "absl/strings/str_cat.h"
#include "daemon/control/peer/peer_client.h"
#include "daemon/core/mesh/membership.h"
#include "daemon/transport/ucx/ucx_transport.h"
#include "tests/control/await.h"
#include "tests/process/testing/footprint.h"
#include "tests/process/testing/mesh.h"
#include "tests/testing/environment.h"
#include "weightmesh/weightmesh.hpp"

namespace weightmesh::leak_peers_test {
namespace {

constexpr absl::Duration kPatience = absl::Seconds(60);
constexpr absl::Duration kCallLimit = absl::Seconds(20);

// The number of gRPC's threads varies (18 to 22 were seen), and each thread has a stack and an
// arena of the allocator. That is far less than one thread for each peer.
constexpr GrowthLimit kGrowth = {
    .descriptors = 2, .threads = 12, .mappings = 64, .resident_kb = 8192};

// Waits for the end of one pull.
class OnePullSink final : public TransportSink {
 public:
  void OnPullRequest(const PullRequest&) override {}
  void OnPullCancel(NodeId, RequestId) override {}
  void OnPullAnswer(const PullAnswer& answer) override {
    dead_ = answer.verdict == wire::Verdict::kDead;
  }
  void OnPullEnded(RequestId, PullEnd end) override {
    end_ = end;
    ended_ = true;
  }
  void OnSendEnded(SendId, bool) override {}
  void OnLinkDown(NodeId, absl::string_view) override {}
  void OnFrameRefused(NodeId, FrameRefusal) override {}

  bool ended() const { return ended_; }
  PullEnd end() const { return end_; }
  bool dead() const { return dead_; }

 private:
  std::atomic<bool> dead_{false};
  std::atomic<PullEnd> end_{PullEnd::kFailed};
  std::atomic<bool> ended_{false};
};

// Acts as a new daemon: syncs, connects, and asks for a segment of an unknown run, so that the
// daemon opens an endpoint for its answer. Then vanishes. Nothing listens at its control address.
void ComeAndGo(const std::string& daemon, uint64_t number) {
  NodeInfo self;
  self.node_id = NodeId{0xfeed, number};
  self.session = number + 1;
  self.control_address = absl::StrCat("127.1.", number / 250 % 250, ".", 1 + number % 250, ":1");
  self.version = "test";
  PeerClient client{PeerClientOptions{}};
  SyncMessage hello;
  hello.sequence = 1;
  hello.self = self;
  const absl::StatusOr<SyncMessage> known =
      testing::Await<SyncMessage>([&](auto done) { client.Sync(daemon, hello, kCallLimit, done); });
  ASSERT_TRUE(known.ok()) << known.status();

  absl::StatusOr<std::unique_ptr<UcxTransport>> transport =
      NewUcxTransport({.network_devices = {}, .control_ip = "127.0.0.1"});
  ASSERT_TRUE(transport.ok()) << transport.status();
  OnePullSink sink;
  ASSERT_TRUE((*transport)->Start(&sink).ok());
  std::vector<std::byte> landing(4096);
  EXPECT_TRUE((*transport)->Register(HostRegion(landing)).ok());
  const LinkOffer mine{self, (*transport)->address(), "ucx", number + 77};
  const absl::StatusOr<LinkOffer> theirs =
      testing::Await<LinkOffer>([&](auto done) { client.Connect(daemon, mine, kCallLimit, done); });
  EXPECT_TRUE(theirs.ok()) << theirs.status();
  if (theirs.ok()) {
    const NodeId node = theirs->self.node_id;
    (*transport)->Connect(PeerLink{node, theirs->transport_address, theirs->token, mine.token});
    PullRequest request;
    request.peer = node;
    request.request_id = RequestId{1};
    request.run_key = 1;  // 0 asks for test data
    request.remaining_ms = 1000;
    (*transport)->Pull(request, HostRegion(landing));
    EXPECT_TRUE(Await([&] { return sink.ended(); }, kPatience));
    EXPECT_EQ(sink.end(), PullEnd::kNoData);
    EXPECT_TRUE(sink.dead());
  }
  (*transport)->Stop();
}

TEST(LeakPeers, PeersThatComeLinkAndGo) {
  const auto peers = static_cast<int>(FromEnvironment("WEIGHTMESH_LEAK_PEERS", 200));
  DaemonMesh mesh(1);
  const pid_t daemon = mesh.daemon(0).pid();
  uint64_t number = 0;
  // More peers than the daemon remembers.
  while (number < kSilentPeersMax + 20)
    ASSERT_NO_FATAL_FAILURE(ComeAndGo(mesh.address(0), number++));
  const auto remembers = [&] { return mesh.Topology(0, "").nodes_size(); };
  const int most = static_cast<int>(kSilentPeersMax) + 1;
  ASSERT_TRUE(Await([&] { return remembers() <= most; }, kPatience)) << remembers();
  const Footprint before = FootprintOf(daemon);
  for (int k = 0; k < peers; ++k) ASSERT_NO_FATAL_FAILURE(ComeAndGo(mesh.address(0), number++));
  EXPECT_TRUE(Await([&] { return remembers() <= most; }, kPatience)) << remembers();
  EXPECT_EQ(AwaitReturnTo(before, daemon, kGrowth, kPatience), "");
}

}  // namespace
}  // namespace weightmesh::leak_peers_test
