// A daemon whose address changes stays the same node. Host names stand for addresses.
#include <gmock/gmock.h>

#include "absl/strings/str_cat.h"
#include "tests/netns/network_test.h"

namespace weightmesh {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;

constexpr int kReplicas = 3;
constexpr int kMoved = 1;
constexpr char kNewIp[] = "10.78.0.101";

class Address : public NetworkTest {
 protected:
  void TearDown() override {
    if (!IsSkipped()) Move(kNewIp, StarNetwork::IpOf(kMoved));
    NetworkTest::TearDown();
  }
  static bool Move(const std::string& from, const std::string& to) {
    return network().RunIn(kMoved, absl::StrCat("ip addr del ", from, "/24 dev wire")) &&
           network().RunIn(kMoved, absl::StrCat("ip addr add ", to, "/24 dev wire"));
  }
};

// The trainer trains on meanwhile, and joins again by itself.
TEST_F(Address, ADaemonAndItsTrainerComeBackAtAnotherAddress) {
  DaemonMeshOptions options = MeshOf(kReplicas);
  DaemonSite site = options.sites[kMoved];
  DaemonMesh mesh(kReplicas, options);
  GossipRun run(&mesh, EndlessRun(kReplicas));
  ASSERT_TRUE(run.AwaitRounds(10));

  mesh.Kill(kMoved);
  ASSERT_TRUE(Move(site.ip, kNewIp));
  site.ip = kNewIp;
  EXPECT_TRUE(run.AwaitRounds(20, {0, 2})) << "the others are held up";
  mesh.RestartAt(kMoved, site);
  for (int k = 0; k < kReplicas; ++k) {
    EXPECT_TRUE(AwaitView(mesh, run, k, kReplicas)) << "daemon " << k;
  }
  EXPECT_TRUE(AwaitOneMesh(mesh, {0, 1, 2}));
  EXPECT_TRUE(Await([&] { return ArrivedFrom(run, kMoved, 0) > 0; }));
  const uint64_t arrived = ArrivedFrom(run, 0, kMoved);
  EXPECT_TRUE(Await([&] { return ArrivedFrom(run, 0, kMoved) > arrived; }));
  EXPECT_TRUE(AwaitCoupled(run));
  const v1::Topology topology = mesh.Topology(0, "");
  for (const v1::Node& node : topology.nodes()) {
    EXPECT_NE(node.info().control_address(),
              absl::StrCat(StarNetwork::IpOf(kMoved), ":", site.port));
  }
  run.ExpectStartWeights();
}

// As in a pod of Kubernetes. The daemon has an /etc of its own, and asks no name server.
TEST_F(Address, ADaemonTakesHostNames) {
  const TemporaryFolder folder;
  std::vector<std::string> program = InNamespace(0, "/bin/sh");
  program.insert(program.end(),
                 {"-ec",
                  "mount -t tmpfs none /etc; echo hosts: files > /etc/nsswitch.conf; "
                  "printf '127.0.0.1 localhost\\n10.78.0.1 pod\\n' > /etc/hosts; exec \"$@\"",
                  "sh", kWeightmeshd});
  const auto start = [&](std::vector<std::string> arguments) {
    arguments.emplace_back("--insecure-plaintext");
    return Daemon(folder.path(), arguments, program);
  };
  EXPECT_EQ(start({"--listen=localhost:7473"}).Address(), "127.0.0.1:7473");
  EXPECT_EQ(start({"--listen=pod:7473"}).Address(), "10.78.0.1:7473");
  EXPECT_NE(start({"--listen=0.0.0.0:7473", "--advertise=pod:7473"}).Address(), "");
  for (const std::string field : {"listen", "advertise"}) {
    for (const char* const also : {"--log-level=info", "--check"}) {
      Daemon daemon = start({absl::StrCat("--", field, "=no-such-host.invalid:7473"), also});
      EXPECT_EQ(daemon.AwaitEnd(), 1);
      EXPECT_THAT(daemon.Log(),
                  AllOf(HasSubstr(field + "_address"), HasSubstr("no-such-host.invalid"),
                        HasSubstr("correct the name, /etc/hosts or DNS")));
    }
  }
}

}  // namespace
}  // namespace weightmesh
