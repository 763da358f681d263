// weightmeshctl doctor finds a firewall, and nothing while a healthy mesh trains.
#include <gmock/gmock.h>

#include "tests/netns/network_test.h"
#include "tests/process/testing/examine.h"

namespace weightmesh {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;

using Doctor = NetworkTest;

TEST_F(Doctor, FindsAFirewallFromBothSides) {
  WEIGHTMESH_NEEDS("iptables");
  DaemonMesh mesh(2, MeshOf(2, "transport { data_ports: \"7474\" }"));
  ASSERT_TRUE(AwaitOneMesh(mesh, {0, 1}));
  GossipOptions options = EndlessRun(2);
  options.deadline_ms = 60'000;
  GossipRun run(&mesh, options);
  ASSERT_TRUE(run.AwaitRounds(5));
  const Examined healthy = Examine(mesh.address(0));
  EXPECT_EQ(healthy.exit_code, 0) << healthy.text;
  EXPECT_THAT(healthy.text, AllOf(HasSubstr("/s from 10.78.0.2:7473 over tcp (wire)"),
                                  HasSubstr("All is well.")));
  ASSERT_TRUE(run.AwaitRounds(5));

  ASSERT_TRUE(Filter(0, "-A INPUT -p tcp --dport 7474 -j REJECT --reject-with tcp-reset"));
  // The rule may hit the link. Until the stream has taken over, that is a second problem.
  ASSERT_TRUE(run.AwaitRounds(5));
  for (const int k : {0, 1}) {
    const uint64_t before = ArrivedFrom(run, k, 1 - k);
    ASSERT_TRUE(Await([&] { return ArrivedFrom(run, k, 1 - k) > before; }));
  }
  run.ExpectStartWeights();
  const Examined inside = Examine(mesh.address(0));
  EXPECT_EQ(inside.exit_code, 1) << inside.text;
  EXPECT_THAT(inside.text,
              AllOf(HasSubstr("cannot reach 10.78.0.1:7474: 10.78.0.2:7473 (Connection refused)"),
                    HasSubstr("-> let TCP port 7474 through the firewall here"),
                    HasSubstr("There is 1 problem.")));
  const Examined outside = Examine(mesh.address(1));
  EXPECT_EQ(outside.exit_code, 1) << outside.text;
  EXPECT_THAT(outside.text, HasSubstr("10.78.0.1:7473 (10.78.0.1:7474: Connection refused)"));
}

}  // namespace
}  // namespace weightmesh
