// A network that loses packets, at random or in one direction, does not make a daemon count as
// dead.
#include <string>
#include <utility>

#include "absl/strings/str_format.h"
#include "absl/time/clock.h"
#include "tests/netns/network_test.h"

namespace weightmesh {
namespace {

constexpr absl::Duration kDetectionTarget = absl::Seconds(3);  // the default

class Lossy : public NetworkTest {
 protected:
  void SetUp() override {
    WEIGHTMESH_NEEDS("iptables");
    NetworkTest::SetUp();
  }

  static void ExpectNobodyWasBuried(const DaemonMesh& mesh) {
    for (int k = 0; k < mesh.size(); ++k) {
      EXPECT_EQ(mesh.daemon(k).Log().find(" is dead"), std::string::npos) << "by daemon " << k;
      EXPECT_EQ(mesh.Reachable(k), mesh.size()) << "to daemon " << k;
    }
  }
};

// Number of pulls of replica k from replica `source` that failed.
uint64_t FailedFrom(const GossipRun& run, int k, int source) {
  const v1::ReplicaStats stats = run.Stats(k);
  for (const v1::SourceStats& row : stats.sources()) {
    if (row.name() == ReplicaName(source)) return row.failed();
  }
  return 0;
}

// All packets from node 0 to node 1 are lost, including answers. So neither reaches the other, but
// both learn from the other nodes that it lives.
TEST_F(Lossy, ALinkThatWorksOneWayDoesNotCountAsADeath) {
  DaemonMesh mesh(kNodes, MeshOf(kNodes));
  GossipRun run(&mesh, EndlessRun(kNodes));
  ASSERT_TRUE(run.AwaitRounds(10));
  ASSERT_TRUE(Block(0, 1, "DROP"));
  const absl::Time until = absl::Now() + 2 * kDetectionTarget;
  while (absl::Now() < until) ASSERT_TRUE(run.AwaitRounds(5));
  for (int k = 0; k < kNodes; ++k) {
    EXPECT_TRUE(AwaitView(mesh, run, k, kNodes)) << "daemon " << k;
  }
  const uint64_t arrived = ArrivedFrom(run, 1, 0);

  Heal();
  EXPECT_TRUE(AwaitOneMesh(mesh, {0, 1, 2, 3}));
  EXPECT_TRUE(Await([&] { return ArrivedFrom(run, 1, 0) > arrived; }));
  EXPECT_TRUE(AwaitCoupled(run));
  ExpectNobodyWasBuried(mesh);
  run.ExpectStartWeights();
}

// A firewall between two nodes lets only calls through, and they may not use the stream. Both know
// that the other one lives, and get no data from it. This must not block any transport, and must
// not cost a probe timeout in every round.
TEST_F(Lossy, ABlockedDataPortDelaysNoOtherLink) {
  DaemonMeshOptions options = MeshOf(3, "transport { paths: \"tcp\" }");
  DaemonMesh mesh(3, options);
  const std::string control = std::to_string(options.sites[0].port);
  for (const auto& [from, to] : {std::pair(0, 2), std::pair(2, 0)}) {
    ASSERT_TRUE(Filter(to, "-A INPUT -p tcp -s " + StarNetwork::IpOf(from) +
                               " -m multiport ! --ports " + control + " -j DROP"));
  }
  GossipRun run(&mesh, EndlessRun(3));
  ASSERT_TRUE(run.AwaitRounds(5));
  for (const auto& [reader, source] :
       {std::pair(0, 1), std::pair(1, 0), std::pair(1, 2), std::pair(2, 1)}) {
    const uint64_t arrived = ArrivedFrom(run, reader, source);
    EXPECT_TRUE(Await([&] { return ArrivedFrom(run, reader, source) > arrived + 5; }))
        << reader << " from " << source;
  }
  EXPECT_EQ(ArrivedFrom(run, 0, 2), 0u);
  // Without avoiding the peer, half of the 18 segments would fail in each round.
  constexpr int kRounds = 50;
  const uint64_t failed[] = {FailedFrom(run, 0, 2), FailedFrom(run, 2, 0)};
  ASSERT_TRUE(run.AwaitRounds(kRounds));
  EXPECT_LT(FailedFrom(run, 0, 2) - failed[0], kRounds * 9 / 3u);
  EXPECT_LT(FailedFrom(run, 2, 0) - failed[1], kRounds * 9 / 3u);
  for (int k : {0, 2}) {
    EXPECT_NE(mesh.daemon(k).Log().find("answers no pull"), std::string::npos) << "daemon " << k;
  }
  Heal();
  EXPECT_TRUE(Await([&] { return ArrivedFrom(run, 0, 2) > 0; }));
  run.ExpectStartWeights();
}

// iptables drops every twentieth packet at random, so that the test does not need netem.
TEST_F(Lossy, FivePercentOfLossDoNotCountAsADeath) {
  DaemonMesh mesh(kNodes, MeshOf(kNodes));
  GossipRun run(&mesh, EndlessRun(kNodes));
  ASSERT_TRUE(run.AwaitRounds(10));
  for (int k = 0; k < kNodes; ++k) {
    ASSERT_TRUE(
        Filter(k, "-A INPUT -i wire -m statistic --mode random --probability 0.05 -j DROP"));
  }
  const absl::Time until = absl::Now() + 2 * kDetectionTarget;
  while (absl::Now() < until) ASSERT_TRUE(run.AwaitRounds(5));
  ExpectNobodyWasBuried(mesh);
  Heal();
  run.Stop();
  for (int k = 0; k < kNodes; ++k) {
    const TrainerResult result = run.Result(k);
    EXPECT_EQ(result.exit_code, 0) << "replica " << k;
    EXPECT_EQ(result.AllPulls(), result.due);
    EXPECT_GT(result.Pulls(Outcome::kArrived), result.due / 2) << result.DescribePulls();
  }
}

// Trainers with local steps are silent for minutes. Meanwhile a router forgets the data
// connections: it drops their packets, and lets new connections through.
TEST_F(Lossy, AnExchangeArrivesAfterItsIdleConnectionWasDropped) {
  const DaemonMeshOptions sites = MeshOf(2);
  DaemonMesh mesh(2, sites);
  GossipOptions options = EndlessRun(2);
  options.paced = true;
  options.deadline_ms = 5000;
  GossipRun run(&mesh, options);
  ASSERT_TRUE(run.StepTogether(1));
  const std::string drop_data_connections = absl::StrFormat(
      "sh -c 'ss -Htn state established \"sport != :%1$d and dport != :%1$d\" | "
      "while read _ _ here there; do "
      "iptables -w -A INPUT -p tcp --sport ${there##*:} --dport ${here##*:} -j DROP; done'",
      sites.sites[0].port);
  for (int k : {0, 1}) ASSERT_TRUE(network().RunIn(k, drop_data_connections));
  const auto has_noticed = [&] {
    return mesh.daemon(0).Log().find("answers again") != std::string::npos ||
           mesh.daemon(1).Log().find("answers again") != std::string::npos;
  };
  ASSERT_TRUE(Await(has_noticed));
  // The daemons now exchange new addresses and tokens. The trainers are silent a little longer.
  absl::SleepFor(kDetectionTarget);
  EXPECT_TRUE(run.StepTogether(2));
  run.ExpectStartWeights();
}

}  // namespace
}  // namespace weightmesh
