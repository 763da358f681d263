// Two daemons with the same identity. After a fail-over the earlier process gives way to its
// successor. If copies of one disk start at the same time, exactly one daemon stays. Also: a daemon
// of one mesh gets an address that a daemon of another mesh had.
#include <gmock/gmock.h>
#include <grpcpp/grpcpp.h>
#include <gtest/gtest.h>
#include <signal.h>

#include <filesystem>
#include <string>
#include <vector>

#include "absl/strings/match.h"
#include "proto/weightmesh/v1/mesh.grpc.pb.h"
#include "tests/process/testing/daemon.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::HasSubstr;
using ::testing::Not;

class FailOverTest : public ::testing::Test {
 protected:
  FailOverTest() : witness_(Path("witness"), {kSyncsOften}) {}

  std::string Path(const std::string& name) const { return folder_.path() + "/" + name; }
  std::vector<std::string> Arguments() { return {"--seed=" + witness_.Address(), kSyncsOften}; }
  void CopyState(const std::string& from, const std::string& to) const {
    std::filesystem::create_directories(Path(to));
    std::filesystem::copy(Path(from + "/state"), Path(to + "/state"),
                          std::filesystem::copy_options::recursive);
  }
  v1::Topology Topology() {
    const auto stub = v1::MeshService::NewStub(
        grpc::CreateChannel(witness_.Address(), grpc::InsecureChannelCredentials()));
    grpc::ClientContext context;
    v1::Topology topology;
    stub->GetTopology(&context, {}, &topology);
    return topology;
  }
  bool WitnessReaches(const std::string& address) {
    const v1::Topology topology = Topology();
    for (const v1::Node& node : topology.nodes()) {
      if (node.info().control_address() == address && node.reachable()) return true;
    }
    return false;
  }
  bool AwaitReached(const std::string& address) {
    return Await([&] { return WitnessReaches(address); });
  }

  static constexpr char kSyncsOften[] = "--sync-interval-ms=100";
  TemporaryFolder folder_;
  Daemon witness_;
};

TEST_F(FailOverTest, AProcessThatComesBackGivesWayToItsSuccessor) {
  Daemon former(Path("former"), Arguments());
  ASSERT_TRUE(AwaitReached(former.Address())) << witness_.Log();
  former.Signal(SIGSTOP);
  CopyState("former", "successor");
  Daemon successor(Path("successor"), Arguments());
  const std::string address = successor.Address();
  ASSERT_TRUE(AwaitReached(address)) << witness_.Log();
  EXPECT_TRUE(Await([&] { return std::filesystem::exists(Path("successor/state/generation")); }));

  former.Signal(SIGCONT);
  EXPECT_EQ(former.AwaitEnd(), 1) << former.Log();
  EXPECT_THAT(former.Log(), HasSubstr("has taken over while the one at"));
  EXPECT_TRUE(WitnessReaches(address)) << witness_.Log();
}

TEST_F(FailOverTest, OfCopiedDisksThatStartAtOnceOneStays) {
  {
    Daemon original(Path("original"), Arguments());
    ASSERT_TRUE(AwaitReached(original.Address())) << witness_.Log();
  }
  const std::vector<std::string> arguments = Arguments();
  for (const char* name : {"one", "other"}) CopyState("original", name);
  Daemon one(Path("one"), arguments);
  Daemon other(Path("other"), arguments);
  one.ExpectEnd();
  other.ExpectEnd();
  const auto ended = [](Daemon& daemon) { return daemon.child().HasEnded(); };
  EXPECT_TRUE(Await([&] { return ended(one) || ended(other); }));
  Daemon& stays = ended(one) ? other : one;
  Daemon& goes = ended(one) ? one : other;
  EXPECT_THAT(goes.Log(), HasSubstr("delete node_id"));
  EXPECT_TRUE(AwaitReached(stays.Address())) << witness_.Log();
  EXPECT_FALSE(ended(stays)) << stays.Log();
}

// This happens with the addresses of pods.
TEST_F(FailOverTest, AnAddressThatPassesToAnotherMeshDoesNotJoinTheTwoMeshes) {
  std::string address;
  {
    Daemon former(Path("former"), Arguments());
    address = former.Address();
    ASSERT_TRUE(AwaitReached(address)) << witness_.Log();
    former.Kill();
  }
  Daemon stranger(Path("stranger"), {"--listen=" + address, kSyncsOften});
  ASSERT_EQ(stranger.Address(), address) << stranger.Log();
  const auto has_asked_there = [&] {
    const v1::Topology topology = Topology();
    for (const v1::Node& node : topology.nodes()) {
      if (absl::StrContains(node.unreachable_reason(), "another daemon is at this")) return true;
    }
    return false;
  };
  EXPECT_TRUE(Await(has_asked_there)) << witness_.Log();
  EXPECT_FALSE(WitnessReaches(address)) << witness_.Log();
  EXPECT_THAT(stranger.Log(), Not(HasSubstr("is in the mesh"))) << witness_.Log();
}

}  // namespace
}  // namespace weightmesh
