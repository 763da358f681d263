// Unit tests for the tables behind operators' commands (daemon/core/steering): how orders expire,
// how evictions merge in any order, and how a name is resolved to a machine.
//
// An *order* is a command such as "stop", which daemons pass on to each other for 10 minutes
// (kOrderSpreads), and remember for an hour. An *eviction* bars a machine from the mesh until it is
// *admitted* again. Each of these changes raises the `version` of the machine's row, so an odd
// version means evicted. A *launch* is one start of `weightmesh run` on a machine, and has a node
// id of its own.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <string>
#include <vector>

#include "daemon/core/job/orders.h"
#include "daemon/core/steering/evictions.h"
#include "daemon/core/steering/machine_names.h"

namespace weightmesh::steering_tables_test {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;
using ::testing::Not;

constexpr absl::Time kStart = absl::UnixEpoch();

TEST(Orders, AnOrderSpreadsForAWhileAndNeverComesBack) {
  Orders orders;
  ASSERT_TRUE(orders.Add(kStart, {.id = 1, .age = absl::Minutes(4)}));
  EXPECT_EQ(orders.Report(kStart + absl::Minutes(5)).at(0).age, absl::Minutes(9));
  const absl::Time late = kStart + absl::Minutes(6);
  orders.ForgetOld(late);
  EXPECT_TRUE(orders.Report(late).empty());
  EXPECT_FALSE(orders.Add(late, {.id = 1, .age = absl::Minutes(9)})) << "a delayed copy";
  EXPECT_FALSE(orders.Add(late, {.id = 2, .age = kOrderSpreads}));
  orders.ForgetOld(kStart + absl::Hours(1));
  EXPECT_TRUE(orders.all().empty());
}

TEST(Orders, TheOldestMakesRoom) {
  Orders orders;
  for (OrderId id = 1; id <= kOrdersMax + 1; ++id) {
    EXPECT_TRUE(orders.Add(kStart + absl::Seconds(id), {.id = id}));
  }
  EXPECT_EQ(orders.all().size(), kOrdersMax);
  EXPECT_FALSE(orders.Add(kStart + absl::Minutes(1), {.id = 1, .age = absl::Seconds(59)}));
  EXPECT_TRUE(orders.all().contains(2));
}

TEST(Orders, OnlyTheNumberOfAShardIsCutOff) {
  EXPECT_EQ(WithoutShard("gpt#12"), "gpt");
  for (const char* name : {"gpt", "gpt#", "#1", "gpt#a1"}) EXPECT_EQ(WithoutShard(name), name);
}

// Find(node, machine) returns the row that evicts this node or its machine, or null.
TEST(Evictions, AnyOrderOfChangesGivesTheSameTable) {
  std::vector<uint64_t> versions = {1, 2, 3, 4};
  do {
    Evictions table;
    for (const uint64_t version : versions) table.Merge({.node = {0, 1}, .version = version});
    EXPECT_EQ(table.VersionOf({0, 1}), 4U);
    EXPECT_EQ(table.Find({0, 1}, 0), nullptr);
  } while (std::ranges::next_permutation(versions).found);
}

TEST(Evictions, ARowCoversLaterLaunchesOfItsMachineOnly) {
  Evictions table;
  table.Merge({.node = {0, 1}, .machine = 7, .version = 1});
  table.Merge({.node = {0, 2}, .machine = 0, .version = 1});
  EXPECT_NE(table.Find({0, 3}, 7), nullptr);
  EXPECT_EQ(table.Find({0, 3}, 8), nullptr);
  EXPECT_EQ(table.Find({0, 3}, 0), nullptr) << "daemons without a launcher share no machine";
}

TEST(Evictions, AFullTableDropsOnlyAnAdmittedMachine) {
  Evictions table;
  for (uint64_t k = 1; k <= kEvictionsMax; ++k) table.Merge({.node = {0, k}, .version = 1});
  EXPECT_FALSE(table.Merge({.node = {1, 0}, .version = 1}));
  EXPECT_TRUE(table.Merge({.node = {0, 9}, .version = 2}));
  EXPECT_TRUE(table.Merge({.node = {1, 0}, .version = 1}));
  EXPECT_EQ(table.all().size(), kEvictionsMax);
  EXPECT_EQ(table.VersionOf({0, 9}), 0U);
}

std::vector<NamedNode> SampleNodes() {
  return {{.node = {0xaaaaaaaa00000000, 1},
           .machine = 1,
           .host_name = "alpha",
           .control_address = "10.0.0.1:7473",
           .replica_names = {"alpha-1/0"},
           .answers = true},
          {.node = {0xbbbbbbbb00000000, 2},
           .machine = 2,
           .host_name = "clone",
           .control_address = "[fd00::2]:7473",
           .replica_names = {},
           .answers = true},
          {.node = {0xcccccccc00000000, 3},
           .machine = 3,
           .host_name = "clone",
           .control_address = "10.0.0.3:7473",
           .replica_names = {},
           .answers = true},
          {.node = {0xdddddddd00000000, 4},
           .machine = 3,
           .host_name = "clone",
           .control_address = "10.0.0.3:9000",
           .replica_names = {},
           .answers = true},
          {.node = {0xeeeeeeee00000000, 5},
           .machine = 5,
           .host_name = "alpha",
           .control_address = "10.0.0.1:7473",
           .replica_names = {},
           .answers = false}};
}

std::vector<uint64_t> Found(const std::string& name) {
  std::vector<uint64_t> found;
  const auto nodes = FindMachine(name, SampleNodes());
  for (const NamedNode& node : nodes.value_or(std::vector<NamedNode>{}))
    found.push_back(node.node.low);
  return found;
}

TEST(MachineNames, EachNameThatTopologyShowsFindsTheMachine) {
  for (const char* name : {"alpha", "10.0.0.1", "10.0.0.1:7473", "aaaaaaaa", "alpha-1/0"}) {
    EXPECT_EQ(Found(name), std::vector<uint64_t>{1}) << name;
  }
  EXPECT_EQ(Found("fd00::2"), std::vector<uint64_t>{2});
  EXPECT_EQ(Found("10.0.0.3:9000"), (std::vector<uint64_t>{4, 3})) << "both launches there";
  EXPECT_EQ(Found("eeeeeeee"), std::vector<uint64_t>{5});
}

TEST(MachineNames, AWrongNameGetsTheRightOnes) {
  for (const char* name : {"", "aaaa", "alph", "\x1b[2J"}) {
    const absl::Status status = FindMachine(name, SampleNodes()).status();
    EXPECT_TRUE(absl::IsNotFound(status)) << name;
    EXPECT_THAT(std::string(status.message()),
                AllOf(HasSubstr("alpha (aaaaaaaa at 10.0.0.1:7473)"), Not(HasSubstr("\x1b"))));
  }
  const absl::Status status = FindMachine("clone", SampleNodes()).status();
  EXPECT_TRUE(absl::IsInvalidArgument(status));
  EXPECT_THAT(std::string(status.message()), AllOf(HasSubstr("bbbbbbbb"), Not(HasSubstr("alpha"))));
}

TEST(MachineNames, ALongListIsCut) {
  const std::string list = ListNames(std::vector<std::string>(4096, "a-machine"));
  EXPECT_LT(list.size(), 1000U);
  EXPECT_THAT(list, HasSubstr(" more"));
}

}  // namespace
}  // namespace weightmesh::steering_tables_test
