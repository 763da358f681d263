// Membership with real daemons: all learn of a death and of a return.
#include <gtest/gtest.h>

#include <filesystem>
#include <fstream>
#include <string>

#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "tests/process/testing/daemon.h"
#include "tests/process/testing/mesh.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh::membership_test {
namespace {

constexpr int kDaemons = 4;

class MembershipTest : public ::testing::Test {
 protected:
  MembershipTest() : mesh_(kDaemons) {
    for (int k = 0; k < kDaemons; ++k) EXPECT_TRUE(AwaitReachable(k, kDaemons));
  }

  // Why daemon k cannot reach another daemon; empty if it reaches all.
  std::string Reason(int k) const {
    const v1::Topology topology = mesh_.Topology(k, "");
    for (const v1::Node& node : topology.nodes()) {
      if (!node.reachable()) return node.unreachable_reason();
    }
    return "";
  }
  bool AwaitReachable(int k, int daemons) const {
    return Await([&] { return mesh_.Reachable(k) == daemons; });
  }

  DaemonMesh mesh_;
};

TEST_F(MembershipTest, AllLearnOfADeathAndOfAReturn) {
  mesh_.Kill(kDaemons - 1);
  for (int k = 0; k + 1 < kDaemons; ++k) {
    EXPECT_TRUE(mesh_.daemon(k).AwaitLog(" is dead: it did not answer"));
    EXPECT_TRUE(AwaitReachable(k, kDaemons - 1));
    EXPECT_NE(Reason(k), "");
  }
  mesh_.Restart(kDaemons - 1);
  for (int k = 0; k < kDaemons; ++k) EXPECT_TRUE(AwaitReachable(k, kDaemons));
}

TEST_F(MembershipTest, NothingStopsWhenTheSeedDies) {
  mesh_.Kill(0);
  for (int k = 1; k < kDaemons; ++k) {
    EXPECT_TRUE(mesh_.daemon(k).AwaitLog(" is dead: it did not answer"));
    EXPECT_TRUE(AwaitReachable(k, kDaemons - 1));
  }
}

// The only seed stays dead. The other daemons have their old addresses.
TEST_F(MembershipTest, ARestartedDaemonFindsTheMeshByItsMembersFile) {
  const int last = kDaemons - 1;
  const std::string file = absl::StrCat(mesh_.Folder(), "/", last, "/state/members");
  const auto has_all = [&] {
    const std::string text = ReadFile(file);
    return absl::StrContains(text, mesh_.address(1)) && absl::StrContains(text, mesh_.address(2));
  };
  ASSERT_TRUE(Await(has_all)) << ReadFile(file);
  mesh_.Kill(0);
  mesh_.Kill(last);
  mesh_.Restart(last);
  for (int k : {1, 2, last}) EXPECT_TRUE(AwaitReachable(k, kDaemons - 1));
}

// A host name stands for all its addresses. A damaged members file does not keep a daemon from
// starting.
TEST(Seeds, AreFoundByName) {
  TemporaryFolder folder;
  Daemon first(folder.path() + "/first");
  const std::string address = first.Address();
  ASSERT_TRUE(absl::StartsWith(address, "127.0.0.1:")) << first.Log();
  const std::string port = address.substr(address.find(':'));
  const std::string state = folder.path() + "/second/state";
  std::filesystem::create_directories(state);
  std::ofstream(state + "/members") << "no file of ours";
  Daemon second(folder.path() + "/second", {"--seed=localhost" + port});
  EXPECT_TRUE(second.AwaitLog(address + " is in the mesh, of 2 daemons now")) << second.Log();
  EXPECT_TRUE(first.AwaitLog(" is in the mesh, of 2 daemons now")) << first.Log();
  EXPECT_TRUE(second.AwaitLog(state + "/members is damaged, or not this daemon's")) << second.Log();
  EXPECT_TRUE(Await([&] { return absl::StrContains(ReadFile(state + "/members"), address); }))
      << second.Log();
}

}  // namespace
}  // namespace weightmesh::membership_test
