// Tests that the files of letter_trainer stay as private as they were when it writes them again.
#include "client/examples/checkpoint.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/resource.h>
#include <sys/stat.h>

#include <csignal>
#include <filesystem>
#include <string>
#include <vector>

#include "client/examples/weights_file.h"
#include "tests/testing/temporary_folder.h"

namespace letter::checkpoint_test {
namespace {

using std::filesystem::perms;

perms ModeOf(const std::filesystem::path& path) {
  return std::filesystem::status(path).permissions();
}

class RewrittenFile : public ::testing::Test {
 protected:
  ~RewrittenFile() override { umask(former_umask_); }

  const mode_t former_umask_ = umask(022);
  const weightmesh::TemporaryFolder folder_;
  const std::string path_ = folder_ / "model";
  const std::vector<float> weights_ = {1, 2, 3};
};

TEST_F(RewrittenFile, ACheckpointKeepsItsMode) {
  ASSERT_EQ(WriteCheckpoint(path_, {}, weights_), "");
  EXPECT_EQ(ModeOf(path_), perms{0644}) << "a new file follows the umask";
  for (const perms mode : {perms{0600}, perms{0640}, perms{0400}, perms{0664}}) {
    std::filesystem::permissions(path_, mode);
    ASSERT_EQ(WriteCheckpoint(path_, {.step = 7}, weights_), "");
    EXPECT_EQ(ModeOf(path_), mode);
  }
  CheckpointHead head;
  std::vector<float> read(weights_.size());
  ASSERT_TRUE(ReadCheckpoint(path_, &head, read));
  EXPECT_EQ(head.step, 7U);
  EXPECT_EQ(read, weights_);
}

// The kernel ends the process at the first byte that it writes, so the draft stays behind.
void DieWhileWriting(const std::string& path, const std::vector<float>& weights) {
  const rlimit nothing{0, 0};
  setrlimit(RLIMIT_CORE, &nothing);
  setrlimit(RLIMIT_FSIZE, &nothing);
  std::signal(SIGXFSZ, SIG_DFL);
  WriteCheckpoint(path, {}, weights);
}

TEST_F(RewrittenFile, TheDraftOfAPrivateCheckpointIsPrivate) {
  ASSERT_EQ(WriteCheckpoint(path_, {}, weights_), "");
  std::filesystem::permissions(path_, perms{0600});
  EXPECT_EXIT(DieWhileWriting(path_, weights_), ::testing::KilledBySignal(SIGXFSZ), "");
  std::vector<perms> modes;
  for (const auto& file : std::filesystem::directory_iterator(folder_.path())) {
    modes.push_back(ModeOf(file));
  }
  EXPECT_THAT(modes, ::testing::ElementsAre(perms{0600}, perms{0600}));
}

TEST_F(RewrittenFile, AWeightsFileKeepsItsMode) {
  WriteWeights(path_, weights_);
  std::filesystem::permissions(path_, perms{0600});
  WriteWeights(path_, weights_);
  EXPECT_EQ(ModeOf(path_), perms{0600});
}

}  // namespace
}  // namespace letter::checkpoint_test
