// Daemons that start, and daemons that are only checked.
#include <gmock/gmock.h>
#include <gtest/gtest-spi.h>
#include <gtest/gtest.h>
#include <signal.h>

#include <filesystem>

#include "tests/process/testing/daemon.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::HasSubstr;
using ::testing::Not;

class StartTest : public ::testing::Test {
 protected:
  std::string Path(const std::string& name) const { return folder_.path() + "/" + name; }

  TemporaryFolder folder_;
};

TEST_F(StartTest, ACheckTestsWhatAStartNeedsAndLeavesNoFiles) {
  const std::vector<std::string> arguments = {"--state-directory=" + Path("new/state"),
                                              "--attach-socket=" + Path("run/attach.sock"),
                                              "--log-file=" + Path("daemon.log")};
  std::vector<std::string> check = arguments;
  check.push_back("--check");
  const EndedDaemon ended = RunToItsEnd(Path("check"), check);
  EXPECT_EQ(ended.exit_code, 0) << ended.errors;
  EXPECT_EQ(ended.errors, "");
  for (const char* const made : {"new", "run", "daemon.log"}) {
    EXPECT_FALSE(std::filesystem::exists(Path(made))) << made;
  }

  Daemon daemon(Path("daemon"), arguments);
  ASSERT_TRUE(Await([&] { return std::filesystem::exists(Path("run/attach.sock")); }));
  EXPECT_EQ(RunToItsEnd(Path("again"), check).exit_code, 1) << "a daemon has all that";
  EXPECT_TRUE(std::filesystem::exists(Path("new/state/node_id")));
}

TEST_F(StartTest, HangUpFollowsLogRotationAndDoesNothingElse) {
  const std::string log = Path("daemon.log");
  Daemon daemon(Path("daemon"), {"--log-file=" + log});
  const auto says = [&](const std::string& file, const char* text) {
    return Await([&] { return ReadFile(file).find(text) != std::string::npos; });
  };
  ASSERT_TRUE(says(log, " serves at "));
  std::filesystem::rename(log, log + ".1");
  daemon.Signal(SIGHUP);
  ASSERT_TRUE(Await([&] { return std::filesystem::exists(log); }));
  EXPECT_EQ(daemon.Kill(SIGTERM), 0);
  EXPECT_THAT(ReadFile(log), HasSubstr("stopped"));
  EXPECT_THAT(ReadFile(log + ".1"), Not(HasSubstr("stopped")));
  EXPECT_EQ(daemon.child().Hear(), 0) << "something is on standard output";
}

// UCX's own signal handlers would print a backtrace, or keep the process for a debugger.
TEST_F(StartTest, UcxDoesNotHandleACrash) {
  Daemon daemon(Path("daemon"), {}, {kWeightmeshd}, {"UCX_HANDLE_ERRORS=freeze"});
  ASSERT_NE(daemon.Address(), "");
  EXPECT_EQ(daemon.Kill(SIGILL), 128 + SIGILL);  // no sanitizer handles this signal
}

// The other tests rely on this.
TEST_F(StartTest, ADaemonThatEndsUnaskedFailsEachWaitAtOnceWithItsLog) {
  ::testing::TestPartResultArray failures;
  {
    const ::testing::ScopedFakeTestPartResultReporter keeps(&failures);
    Child sleeps({"/bin/sleep", "1000"}, Path("sleep.log"));
    const Daemon daemon(Path("daemon"), {"--no-such-flag"});
    Await([] { return false; }, absl::InfiniteDuration());
    sleeps.Wait(absl::InfiniteDuration());
  }
  ASSERT_EQ(failures.size(), 3) << "each wait and the destructor";
  EXPECT_THAT(failures.GetTestPartResult(0).message(), HasSubstr("--no-such-flag"));
}

}  // namespace
}  // namespace weightmesh
