// Tests that a trainer's error message names the cause if it cannot reach its daemon, or lacks a
// resource itself. The cases are typical of containers: a mounted socket that goes stale, a wrong
// path, missing permissions, closed standard streams and too few file descriptors.
//
// The daemon is real, and the trainer is a thread of this process. The tests need root.
#include <fcntl.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sched.h>
#include <signal.h>
#include <sys/mount.h>
#include <sys/resource.h>
#include <sys/stat.h>

#include <filesystem>
#include <functional>
#include <memory>
#include <string>
#include <thread>

#include "tests/process/testing/daemon.h"
#include "tests/process/testing/lone_trainer.h"
#include "tests/testing/machine.h"
#include "tests/testing/other_user.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;
using ::testing::StartsWith;

class TrainerSurroundingsTest : public ::testing::Test {
 protected:
  void SetUp() override {
    WEIGHTMESH_NEEDS("mounts other-users");
    StartDaemon();
  }

  void StartDaemon() {
    daemon_.reset();
    daemon_ = std::make_unique<Daemon>(folder_ / "run");
    ASSERT_NE(daemon_->Address(), "");
  }

  // Runs `work` on a thread that has a mount namespace of its own, with `from` mounted at `to`.
  static void WithMount(const std::string& from, const std::string& to,
                        const std::function<void()>& work) {
    std::thread([&] {
      ASSERT_EQ(::unshare(CLONE_NEWNS), 0);
      ASSERT_EQ(::mount(nullptr, "/", nullptr, MS_REC | MS_PRIVATE, nullptr), 0);
      ASSERT_EQ(::mount(from.c_str(), to.c_str(), nullptr, MS_BIND, nullptr), 0);
      work();
    }).join();
  }

  static std::string Attach(const std::string& socket) { return LoneTrainer(socket).Outcome(); }

  TemporaryFolder folder_;
  std::unique_ptr<Daemon> daemon_;
};

TEST_F(TrainerSurroundingsTest, TheSocketFileIsMounted) {
  const std::string mounted = folder_.Write("mounted.sock", "");
  WithMount(daemon_->socket(), mounted, [&] {
    EXPECT_EQ(Attach(mounted), "OK");
    daemon_.reset();
    EXPECT_THAT(Attach(mounted), AllOf(StartsWith("ALONE"), HasSubstr("its daemon has ended"),
                                       HasSubstr("mount the socket's folder")));
    EXPECT_THAT(RunToItsEnd(folder_ / "inside", {"--attach-socket=" + mounted}).errors,
                HasSubstr("mount its folder"));
    StartDaemon();
    EXPECT_THAT(Attach(mounted), AllOf(StartsWith("ALONE"), HasSubstr("replaced"),
                                       HasSubstr("mount the socket's folder")));
    daemon_.reset();  // it must not outlive this thread
  });
}

TEST_F(TrainerSurroundingsTest, TheMountedFolderIsReplaced) {
  std::filesystem::create_directory(folder_ / "mounted");
  WithMount(folder_ / "run", folder_ / "mounted", [&] {
    const std::string socket = folder_ / "mounted/attach.sock";
    StartDaemon();
    EXPECT_EQ(Attach(socket), "OK");
    daemon_.reset();
    std::filesystem::remove_all(folder_ / "run");
    StartDaemon();
    EXPECT_THAT(Attach(socket), HasSubstr("folder has been deleted or replaced"));
    daemon_.reset();  // it must not outlive this thread
  });
}

TEST_F(TrainerSurroundingsTest, ThePathLeadsElsewhere) {
  EXPECT_THAT(Attach(folder_ / "run"), AllOf(StartsWith("ALONE"), HasSubstr("is a directory")));
  EXPECT_THAT(Attach(folder_ / "run/daemon.log"), HasSubstr("is not a socket"));
  EXPECT_THAT(Attach(folder_ / "no/attach.sock"), HasSubstr("no folder " + folder_ / "no"));
  std::filesystem::create_directory(folder_ / "private");
  WithMount(folder_ / "private", folder_ / "run",
            [&] { EXPECT_THAT(Attach(daemon_->socket()), HasSubstr("PrivateTmp=")); });
}

TEST_F(TrainerSurroundingsTest, TheUserIsKeptOut) {
  const auto attach = [&] {
    const OtherUser other(4711, 4711, {});
    return Attach(daemon_->socket());
  };
  EXPECT_THAT(attach(), AllOf(StartsWith("REFUSED"),
                              HasSubstr("may not enter the folder " + folder_.path() + " (")));
  ::chmod(folder_.path().c_str(), 0711);
  ::chmod((folder_ / "run").c_str(), 0711);
  EXPECT_THAT(attach(),
              AllOf(StartsWith("REFUSED"), HasSubstr("mode 0600"), HasSubstr("attach_group")));
}

TEST_F(TrainerSurroundingsTest, AClosedStreamStaysClosed) {
  const FileDescriptor input(::fcntl(STDIN_FILENO, F_DUPFD_CLOEXEC, 3));
  ::close(STDIN_FILENO);
  {
    const LoneTrainer trainer(daemon_->socket());
    EXPECT_EQ(trainer.Outcome(), "OK");
    EXPECT_EQ(::fcntl(STDIN_FILENO, F_GETFD), -1);
  }
  ::dup2(input.get(), STDIN_FILENO);
}

TEST_F(TrainerSurroundingsTest, TheTrainersOwnDescriptorsEnd) {
  rlimit before{};
  ASSERT_EQ(::getrlimit(RLIMIT_NOFILE, &before), 0);
  const auto lowest_free = static_cast<rlim_t>(FileDescriptor(::dup(STDERR_FILENO)).get());
  for (const rlim_t left : {0, 1, 4}) {
    const rlimit low{lowest_free + left, before.rlim_max};
    ASSERT_EQ(::setrlimit(RLIMIT_NOFILE, &low), 0);
    const std::string outcome = Attach(daemon_->socket());
    ASSERT_EQ(::setrlimit(RLIMIT_NOFILE, &before), 0);
    EXPECT_THAT(outcome, AllOf(StartsWith("RESOURCES"), HasSubstr("this trainer may have"),
                               HasSubstr("ulimit -n")));
  }
}

}  // namespace
}  // namespace weightmesh
