// When the network splits into halves, the mesh trains on in both, and becomes one again when the
// network is repaired. The test covers three ways in which a network can fail.
#include <array>
#include <string>
#include <vector>

#include "tests/netns/network_test.h"

namespace weightmesh {
namespace {

enum class Cut {
  kLink,    // a switch in the middle loses its uplink; no machine notices
  kDrop,    // packets vanish
  kReject,  // connections are reset, and new ones refused
};

class Partition : public NetworkTest, public ::testing::WithParamInterface<Cut> {
 protected:
  static bool CutInHalves(Cut cut) {
    if (cut == Cut::kLink) return network().SetTrunk(false);
    const char* const target = cut == Cut::kDrop ? "DROP" : "REJECT --reject-with tcp-reset";
    bool done = true;
    for (int near = 0; near < kFarFrom; ++near) {
      for (int far = kFarFrom; far < kNodes; ++far) {
        done = done && Block(near, far, target) && Block(far, near, target);
      }
    }
    return done;
  }
};
INSTANTIATE_TEST_SUITE_P(
    Cuts, Partition, ::testing::Values(Cut::kLink, Cut::kDrop, Cut::kReject), [](const auto& info) {
      return std::string(std::array{"link", "drop", "reject"}[static_cast<int>(info.param)]);
    });

TEST_P(Partition, BothHalvesTrainOnAndAreOneMeshAgain) {
  WEIGHTMESH_NEEDS("iptables");
  DaemonMesh mesh(kNodes, MeshOf(kNodes, "membership { detection_target_ms: 1500 }"));
  GossipOptions options = EndlessRun(kNodes);
  options.step_ms = {10, 10, 20, 20};  // the round numbers of the halves drift apart
  GossipRun run(&mesh, options);
  ASSERT_TRUE(run.AwaitRounds(10));

  ASSERT_TRUE(CutInHalves(GetParam()));
  for (int k = 0; k < kNodes; ++k) {
    EXPECT_TRUE(AwaitView(mesh, run, k, kNodes / 2)) << "daemon " << k;
  }
  std::vector<uint64_t> arrived;
  for (int k = 0; k < kNodes; ++k) arrived.push_back(CountOf(run.Stats(k), v1::OUTCOME_ARRIVED));
  EXPECT_TRUE(run.AwaitRounds(20));
  for (int k = 0; k < kNodes; ++k) {
    EXPECT_TRUE(Await([&] { return CountOf(run.Stats(k), v1::OUTCOME_ARRIVED) > arrived[k]; }))
        << "replica " << k;
  }
  const uint64_t of_far = ArrivedFrom(run, 0, kNodes - 1);
  const uint64_t of_near = ArrivedFrom(run, kNodes - 1, 0);

  Heal();
  for (int k = 0; k < kNodes; ++k) {
    EXPECT_TRUE(AwaitView(mesh, run, k, kNodes)) << "daemon " << k;
  }
  EXPECT_TRUE(AwaitCoupled(run));
  EXPECT_TRUE(Await([&] { return ArrivedFrom(run, 0, kNodes - 1) > of_far; }));
  EXPECT_TRUE(Await([&] { return ArrivedFrom(run, kNodes - 1, 0) > of_near; }));
  run.ExpectStartWeights();
}

using OwnLink = NetworkTest;

// The machine's own interface is down, so its kernel reports errors, and the test cannot reach the
// daemon meanwhile.
TEST_F(OwnLink, AReplicaWhoseLinkIsDownTrainsOnAloneAndComesBack) {
  DaemonMesh mesh(kNodes, MeshOf(kNodes, "membership { detection_target_ms: 1500 }"));
  GossipOptions options = EndlessRun(kNodes);
  options.delays = true;
  GossipRun run(&mesh, options);
  ASSERT_TRUE(run.AwaitRounds(10));
  const int last = kNodes - 1;

  ASSERT_TRUE(network().RunIn(last, "ip link set wire down"));
  for (int k = 0; k < last; ++k) {
    EXPECT_TRUE(AwaitView(mesh, run, k, kNodes - 1)) << "daemon " << k;
  }
  EXPECT_TRUE(run.AwaitRounds(20, {0, 1, 2}));
  const size_t steps = run.Delays(last).size();
  EXPECT_TRUE(Await([&] { return run.Delays(last).size() > steps + 20; }));
  EXPECT_EQ(run.Delays(last).back().alone, 0u);
  ASSERT_TRUE(network().RunIn(last, "ip link set wire up"));
  for (int k = 0; k < kNodes; ++k) {
    EXPECT_TRUE(AwaitView(mesh, run, k, kNodes)) << "daemon " << k;
  }
  EXPECT_TRUE(AwaitCoupled(run));
  const uint64_t of_last = ArrivedFrom(run, 0, last);
  EXPECT_TRUE(Await([&] { return ArrivedFrom(run, 0, last) > of_last; }));
  run.ExpectStartWeights();
}

}  // namespace
}  // namespace weightmesh
