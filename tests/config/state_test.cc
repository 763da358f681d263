// The state directory: node_id, generation and the lock.
#include "daemon/runtime/state/state.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/stat.h>
#include <unistd.h>

#include <filesystem>

#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;

TEST(StateDirectory, KeepsItsNodeId) {
  TemporaryFolder folder;
  const std::string path = folder.path() + "/deep/er/state";
  NodeId first;
  {
    const auto state = StateDirectory::Open(path);
    ASSERT_TRUE(state.ok()) << state.status();
    first = (*state)->node_id();
    EXPECT_EQ(ReadFile(path + "/node_id"), first.ToString() + "\n");
    EXPECT_FALSE(std::filesystem::exists(path + "/node_id.new"));
  }
  const auto other = StateDirectory::Open(folder.path() + "/other");
  ASSERT_TRUE(other.ok()) << other.status();
  EXPECT_NE((*other)->node_id(), first);
  const auto again = StateDirectory::Open(path);
  ASSERT_TRUE(again.ok()) << again.status();
  EXPECT_EQ((*again)->node_id(), first);
}

int ModeOf(const std::string& path) {
  return static_cast<int>(std::filesystem::status(path).permissions());
}

TEST(StateDirectory, ANewOneIsPrivateWhateverTheUmask) {
  TemporaryFolder folder;
  const mode_t former_umask = umask(0);
  const auto state = StateDirectory::Open(folder / "parent/state/");
  umask(former_umask);
  ASSERT_TRUE(state.ok()) << state.status();
  EXPECT_EQ(ModeOf(folder / "parent"), 0755);
  EXPECT_EQ(ModeOf(folder / "parent/state"), 0700);
  EXPECT_EQ(ModeOf(folder / "parent/state/node_id"), 0600);
  EXPECT_EQ(ModeOf(folder / "parent/state/lock"), 0600);
}

TEST(StateDirectory, AnExistingOneOpensAndBecomesPrivate) {
  TemporaryFolder folder;
  const std::string id(32, '7');
  chmod(folder.path().c_str(), 0777);
  chmod(folder.Write("node_id", id).c_str(), 0666);
  const auto state = StateDirectory::Open(folder.path());
  ASSERT_TRUE(state.ok()) << state.status();
  EXPECT_EQ((*state)->node_id().ToString(), id);
  EXPECT_EQ(ModeOf(folder.path()), 0711);
  EXPECT_EQ(ModeOf(folder / "node_id"), 0600);
}

TEST(StateDirectory, OneThatHoldsOtherThingsKeepsItsMode) {
  TemporaryFolder folder;
  chmod(folder.path().c_str(), 0755);
  chmod(folder.Write("members.csv", "").c_str(), 0644);
  ASSERT_TRUE(StateDirectory::Open(folder.path()).ok());
  EXPECT_EQ(ModeOf(folder.path()), 0755);
  EXPECT_EQ(ModeOf(folder / "members.csv"), 0644);
  EXPECT_EQ(ModeOf(folder / "node_id"), 0600);
}

TEST(StateDirectory, DoesNotWriteThroughALeftoverDraftOrALink) {
  TemporaryFolder folder;
  const std::string other = folder.Write("other", "untouched");
  chmod(other.c_str(), 0644);
  std::filesystem::create_symlink(other, folder / "generation.new");
  ASSERT_TRUE(WriteGeneration(folder.path(), 3).ok());
  EXPECT_EQ(ModeOf(folder / "generation"), 0600);
  std::filesystem::create_symlink(other, folder / "lock");
  EXPECT_FALSE(StateDirectory::Open(folder.path()).ok());
  EXPECT_EQ(ReadFile(other), "untouched");
  EXPECT_EQ(ModeOf(other), 0644);
}

TEST(StateDirectory, IsForOneDaemonAtATime) {
  TemporaryFolder folder;
  auto first = StateDirectory::Open(folder.path());
  ASSERT_TRUE(first.ok()) << first.status();
  const auto second = StateDirectory::Open(folder.path());
  EXPECT_EQ(second.status().code(), absl::StatusCode::kFailedPrecondition);
  EXPECT_THAT(std::string(second.status().message()),
              AllOf(HasSubstr(folder.path()), HasSubstr(std::to_string(getpid())),
                    HasSubstr("--state-directory")));
  first->reset();
  EXPECT_TRUE(StateDirectory::Open(folder.path()).ok());
}

TEST(StateDirectory, NamesADamagedNodeIdAndTheCure) {
  for (const char* content :
       {"", "abc", "00000000000000000000000000000000", "zz000000000000000000000000000001",
        "00000000000000000000000000000001ff"}) {
    TemporaryFolder folder;
    const std::string file = folder.Write("node_id", content);
    const auto state = StateDirectory::Open(folder.path());
    EXPECT_EQ(state.status().code(), absl::StatusCode::kFailedPrecondition) << content;
    EXPECT_THAT(std::string(state.status().message()),
                AllOf(HasSubstr(file), HasSubstr("delete it")));
    EXPECT_EQ(ReadFile(file), content);
  }
}

TEST(StateDirectory, KeepsItsGeneration) {
  TemporaryFolder folder;
  const auto generation = [&folder]() -> absl::StatusOr<uint64_t> {
    const auto state = StateDirectory::Open(folder.path());
    if (!state.ok()) return state.status();
    return (*state)->generation();
  };
  EXPECT_EQ(generation().value(), 0u) << "as in a folder of a release that had none";
  ASSERT_TRUE(WriteGeneration(folder.path(), 17).ok());
  EXPECT_EQ(generation().value(), 17u);
  for (const char* content : {"", "many", "-1", "18446744073709551615", "99999999999999999999999",
                              "1111111111111111111111111111111111111111111111"}) {
    const std::string file = folder.Write("generation", content);
    EXPECT_EQ(generation().status().code(), absl::StatusCode::kFailedPrecondition) << content;
    EXPECT_THAT(std::string(generation().status().message()),
                AllOf(HasSubstr(file), HasSubstr("delete it")));
  }
}

TEST(StateDirectory, NamesAnInvalidPath) {
  TemporaryFolder folder;
  const std::string file = folder.Write("file", "");
  EXPECT_THAT(std::string(StateDirectory::Open(file + "/state").status().message()),
              HasSubstr(file + "/state"));
  EXPECT_FALSE(StateDirectory::Open(file).ok());
}

}  // namespace
}  // namespace weightmesh
