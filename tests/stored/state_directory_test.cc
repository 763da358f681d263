// Tests that a daemon finds its identity and its last members in the state directories of earlier
// releases. No daemon is started, because it would dial the stored addresses.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdint>
#include <filesystem>
#include <string>
#include <vector>

#include "daemon/runtime/state/members_file.h"
#include "daemon/runtime/state/state.h"
#include "tests/testing/paths.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

void ExpectState(const std::string& revision, const std::string& node_id, uint64_t generation) {
  const TemporaryFolder folder;
  std::filesystem::copy(SourcePath("tests/stored/samples/" + revision + "/state"), folder.path());

  const auto state = StateDirectory::Open(folder.path());
  ASSERT_TRUE(state.ok()) << state.status();
  EXPECT_EQ((*state)->node_id().ToString(), node_id);
  EXPECT_EQ((*state)->generation(), generation);

  const auto members = ReadMembers(folder.path());
  ASSERT_TRUE(members.ok()) << members.status();
  std::vector<NodeId> ids;
  std::vector<std::string> addresses;
  for (const LastMember& member : *members) {
    ids.push_back(member.node_id);
    addresses.push_back(member.control_address);
  }
  EXPECT_THAT(ids, ::testing::ElementsAre(NodeId{0x1111, 1}, NodeId{0x2222, 2}, NodeId{0x3333, 3}));
  EXPECT_THAT(addresses, ::testing::ElementsAre("127.0.0.1:7473", "[::1]:7474", "localhost:7475"));
}

TEST(StoredStateDirectory, OpensWithoutAGeneration) {
  ExpectState("d75abe6", "09a113503ecc45f0da0da0306e1ee926", /*generation=*/0);
}

TEST(StoredStateDirectory, OpensWithAGeneration) {
  ExpectState("900f943", "46184d5014d786183e6384ed2da149ad", /*generation=*/41);
}

}  // namespace
}  // namespace weightmesh
