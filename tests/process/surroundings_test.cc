// Starts real daemons in hostile surroundings, such as closed standard streams, a strict umask or
// low resource limits. Each must either work, or fail so that the trainer's error message names the
// cause.
//
// Each daemon runs in namespaces of its own, so the tests need root. A trainer *attaches* to it
// over a Unix socket, and gets an *arena*, the memory that the two share.
#include <arpa/inet.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <signal.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>

#include <filesystem>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "absl/strings/str_cat.h"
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

class SurroundingsTest : public ::testing::Test {
 protected:
  void SetUp() override { WEIGHTMESH_NEEDS("mounts other-users"); }

  // Starts a daemon from a shell that runs `prepare` first, in mount and IPC namespaces of its own.
  // `$D` is the daemon's folder there.
  void Start(const std::string& prepare, const std::vector<std::string>& arguments = {},
             const std::vector<std::string>& program = {kWeightmeshd}) {
    daemon_.reset();
    home_ = folder_ / absl::StrCat("daemon", ++starts_);
    std::vector<std::string> command = {
        "/usr/bin/unshare",
        "-m",
        "-i",
        "/bin/bash",
        "-ec",
        absl::StrCat("ulimit -c 0; D=", home_, "; ", prepare, "; exec \"$@\""),
        "bash"};
    command.insert(command.end(), program.begin(), program.end());
    daemon_ = std::make_unique<Daemon>(home_, arguments, command);
  }

  // Runs a copy of the daemon as a user that has no other processes.
  std::vector<std::string> AsOtherUser() {
    const std::string copy = folder_ / "weightmeshd";
    std::filesystem::copy_file(kWeightmeshd, copy, std::filesystem::copy_options::skip_existing);
    ::chmod(folder_.path().c_str(), 0711);
    const std::string id = absl::StrCat(40'000 + ::getpid() % 20'000);
    return {"/usr/bin/setpriv", "--reuid=" + id,    "--regid=" + id,
            "--clear-groups",   "--pdeathsig=KILL", copy};
  }

  std::string Attach(uint64_t parameters = 1000) {
    return LoneTrainer(daemon_->socket(), parameters).Outcome();
  }
  bool AwaitAttach() {
    return Await([&] { return Attach() == "OK"; });
  }
  std::string Proc(const std::string& name) {
    return absl::StrCat("/proc/", daemon_->pid(), "/", name);
  }

  // Sets a soft resource limit of the running daemon, and returns the former value.
  rlim_t Limit(__rlimit_resource resource, rlim_t value) {
    rlimit former{};
    EXPECT_EQ(::prlimit(daemon_->pid(), resource, nullptr, &former), 0);
    const rlimit next{value, former.rlim_max};
    EXPECT_EQ(::prlimit(daemon_->pid(), resource, &next, nullptr), 0);
    return former.rlim_cur;
  }

  // The limit of open files under which the daemon can open `count` more.
  rlim_t LimitThatLeaves(int count) {
    std::set<rlim_t> open;
    for (const auto& entry : std::filesystem::directory_iterator(Proc("fd"))) {
      open.insert(std::stoul(entry.path().filename()));
    }
    rlim_t limit = 0;
    while (open.contains(limit) || count-- > 0) ++limit;
    return limit;
  }

  // Expects that the daemon ends, and that its last line and the trainer's message contain `cure`.
  // A text such as "LimitNOFILE=" is the systemd setting that raises the limit.
  void ExpectFailure(int exit_code, const std::string& cure) {
    EXPECT_EQ(daemon_->AwaitEnd(), exit_code) << daemon_->Log();
    const std::string log = daemon_->Log();
    EXPECT_THAT(log.substr(log.rfind('\n', log.size() - 2) + 1), HasSubstr(cure));
    EXPECT_THAT(Attach(), AllOf(StartsWith("ALONE"), HasSubstr(cure)));
  }

  TemporaryFolder folder_;
  std::string home_;
  int starts_ = 0;
  std::unique_ptr<Daemon> daemon_;
};

TEST_F(SurroundingsTest, ItWorksAllTheSame) {
  for (const char* const prepare : {
           "ulimit -Sn 16",
           "ulimit -s 128",
           "ulimit -f 1000",
           "trap '' TERM INT HUP CHLD",
           "mkdir $D/gone; cd $D/gone; rmdir $D/gone",
           "mount -t tmpfs -o size=4k none /dev/shm",
           "mount -t tmpfs -o ro none /dev/shm",
           "mount -t tmpfs none /dev",
           "echo 0 > /proc/sys/kernel/shmmni",
           "export GRPC_POLL_STRATEGY=epollex LANG=xx_YY TMPDIR=/no-such-folder",
           "exec 2> >(true); wait $!",
       }) {
    Start(prepare);
    EXPECT_TRUE(AwaitAttach()) << prepare << "\n" << daemon_->Log();
    EXPECT_EQ(daemon_->Kill(SIGTERM), 0) << prepare;
  }
}

TEST_F(SurroundingsTest, NoFileTakesThePlaceOfAClosedStream) {
  Start("exec <&- >&- 2>&-");
  ASSERT_TRUE(AwaitAttach());
  for (const char* const stream : {"fd/0", "fd/1", "fd/2"}) {
    EXPECT_EQ(std::filesystem::read_symlink(Proc(stream)), "/dev/null") << stream;
  }
}

TEST_F(SurroundingsTest, AUmaskLocksNobodyOut) {
  Start("chmod 777 $D; umask 777", {}, AsOtherUser());
  EXPECT_TRUE(AwaitAttach()) << daemon_->Log();

  const std::string socket = folder_ / "new/folders/attach.sock";
  Start("umask 077", {"--attach-socket=" + socket, "--attach-group=4712"});
  ASSERT_NE(daemon_->Address(), "");
  const OtherUser member(4711, 4712, {});
  EXPECT_EQ(LoneTrainer(socket).Outcome(), "OK");
}

// Root may write everywhere, so the daemon must run as another user.
TEST_F(SurroundingsTest, AStateDirectoryOfAnotherUser) {
  Start("chmod 777 $D; mkdir -m 755 $D/state", {}, AsOtherUser());
  EXPECT_EQ(daemon_->AwaitEnd(), 1);
  EXPECT_THAT(daemon_->Log(), AllOf(HasSubstr(home_ + "/state"), HasSubstr("ermission denied"),
                                    HasSubstr("--state-directory")));
}

TEST_F(SurroundingsTest, NoRoomForTheState) {
  Start(
      "mkdir $D/state; mount -t tmpfs -o size=16k none $D/state; ! cat /dev/zero 2>&- > "
      "$D/state/full");
  EXPECT_EQ(daemon_->AwaitEnd(), 1);
  EXPECT_THAT(daemon_->Log(), AllOf(HasSubstr(home_ + "/state"), HasSubstr("No space left"),
                                    HasSubstr("--state-directory")));
}

TEST_F(SurroundingsTest, TheLogsDiskFillsUp) {
  const std::string disk = folder_ / "disk";
  Start(absl::StrCat("mkdir ", disk, "; mount -t tmpfs -o size=16k none ", disk),
        {"--log-file=" + disk + "/log", "--log-level=debug"});
  ASSERT_TRUE(AwaitAttach());
  // Fill the disk: every attach writes some lines.
  EXPECT_TRUE(Await([&] {
    EXPECT_EQ(Attach(), "OK");
    return daemon_->Log().find("cannot be written") != std::string::npos;
  }));
  EXPECT_THAT(daemon_->Log(), AllOf(HasSubstr(disk + "/log"), HasSubstr("free some space")));
  EXPECT_EQ(Attach(), "OK");
  EXPECT_EQ(daemon_->Kill(SIGTERM), 0);
}

TEST_F(SurroundingsTest, ItStartsAgainOnAFullDisk) {
  Start(
      "mkdir $D/state; mount -t tmpfs -o size=16k none $D/state; "
      "printf %032d 1 > $D/state/node_id; ! cat /dev/zero > $D/state/full");
  EXPECT_TRUE(AwaitAttach()) << daemon_->Log();
}

TEST_F(SurroundingsTest, TheTrainerLearnsWhyItDoesNotStart) {
  struct Case {
    const char* prepare;
    const char* cure;
  };
  for (const Case& one : {
           Case{"ulimit -n 8", "LimitNOFILE="},
           Case{"ulimit -n 17", "LimitNOFILE="},
           Case{"ulimit -d 20000", "LimitDATA="},
           Case{"mount -t tmpfs none /sys", "/sys is not mounted"},
           Case{"mkdir $D/state; mount -t tmpfs -o ro none $D/state", "Read-only file system"},
       }) {
    SCOPED_TRACE(one.prepare);
    Start(one.prepare);
    ExpectFailure(1, one.cure);
  }
  Start("mkdir $D/gone; cd $D/gone; rmdir $D/gone", {"--state-directory=state"});
  ExpectFailure(1, "the working directory has been deleted");
}

TEST_F(SurroundingsTest, TooFewThreads) {
  for (const int threads : {1, 3, 9}) {
    Start(absl::StrCat("chmod 777 $D; ulimit -u ", threads), {}, AsOtherUser());
    ExpectFailure(1, "LimitNPROC=");
  }
}

TEST_F(SurroundingsTest, OnlyTheLastFailureIsQuoted) {
  Start("ulimit -n 8");
  ExpectFailure(1, "LimitNOFILE=");
  Daemon next(home_);
  ASSERT_NE(next.Address(), "");
  // This daemon fails while another one serves the socket, so trainers must not be told of it.
  EXPECT_EQ(RunToItsEnd(folder_ / "rival", {"--attach-socket=" + next.socket()}).exit_code, 1);
  next.Kill();
  EXPECT_THAT(Attach(), HasSubstr("was killed or has crashed"));
}

TEST_F(SurroundingsTest, AnEndAtALimitSaysSo) {
  Start("ulimit -t 1000");
  ASSERT_NE(daemon_->Address(), "");
  EXPECT_EQ(Limit(RLIMIT_CPU, 999), 999U) << "at the hard limit the kernel would kill it unwarned";
  daemon_->Kill(SIGXCPU);
  ExpectFailure(128 + SIGXCPU, "LimitCPU=");

  // The daemon aborts without address space left, as gRPC does when malloc fails.
  Start("true");
  ASSERT_NE(daemon_->Address(), "");
  daemon_->ExpectEnd();
  Limit(RLIMIT_AS, 1 << 20);
  daemon_->Signal(SIGABRT);
  ExpectFailure(128 + SIGABRT, "LimitAS=");
}

TEST_F(SurroundingsTest, AnArenaBeyondALimit) {
  Start("ulimit -f 1000");
  ASSERT_NE(daemon_->Address(), "");
  EXPECT_THAT(Attach(1 << 20), AllOf(StartsWith("REFUSED"), HasSubstr("LimitFSIZE=")));
  Limit(RLIMIT_AS, std::stoul(ReadFile(Proc("statm"))) * ::getpagesize() + (8 << 20));
  EXPECT_THAT(Attach(), AllOf(StartsWith("REFUSED"), HasSubstr("LimitAS=")));
}

// The daemon runs out of descriptors at each point in turn: in accept, at each part of the arena,
// and while it passes them to the trainer.
TEST_F(SurroundingsTest, WhereverDescriptorsEndTheTrainerIsTold) {
  Start("true");
  ASSERT_NE(daemon_->Address(), "");
  const rlim_t idle = LimitThatLeaves(9);
  for (int left = 0; left < 9; ++left) {
    const rlim_t former = Limit(RLIMIT_NOFILE, LimitThatLeaves(left));
    EXPECT_THAT(Attach(), AllOf(StartsWith("REFUSED"), HasSubstr("LimitNOFILE="))) << left;
    Limit(RLIMIT_NOFILE, former);
    const auto is_idle = [&] { return LimitThatLeaves(9) <= idle; };
    ASSERT_TRUE(Await(is_idle)) << left;
  }
  EXPECT_EQ(Attach(), "OK");
}

TEST_F(SurroundingsTest, TheDataPortOutlivesAShortageOfDescriptors) {
  Start("true");
  ASSERT_NE(daemon_->Address(), "");
  const std::string log = daemon_->Log();
  const std::string mark = "data port=127.0.0.1:";
  ASSERT_THAT(log, HasSubstr(mark));
  sockaddr_in port{};
  port.sin_family = AF_INET;
  port.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  port.sin_port = htons(static_cast<uint16_t>(std::stoi(log.substr(log.find(mark) + mark.size()))));
  const auto call = [&port](const FileDescriptor& caller) {
    return ::connect(caller.get(), reinterpret_cast<const sockaddr*>(&port), sizeof port);
  };
  const rlim_t former = Limit(RLIMIT_NOFILE, LimitThatLeaves(0));
  const FileDescriptor during(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  ASSERT_EQ(call(during), 0);
  EXPECT_TRUE(daemon_->AwaitLog("LimitNOFILE=")) << daemon_->Log();
  Limit(RLIMIT_NOFILE, former);
  EXPECT_EQ(Attach(), "OK");
  EXPECT_EQ(call(FileDescriptor(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0))), 0);
}

TEST_F(SurroundingsTest, ADeletedSocketIsMadeAgain) {
  const std::string socket = folder_ / "run/attach.sock";
  Start("true", {"--attach-socket=" + socket});
  ASSERT_NE(daemon_->Address(), "");
  for (const std::string& deleted : {socket, folder_ / "run", socket}) {
    daemon_->Signal(SIGSTOP);
    std::filesystem::remove_all(deleted);
    EXPECT_THAT(LoneTrainer(socket).Outcome(), HasSubstr("a daemon listens under that name"));
    daemon_->Signal(SIGCONT);
    EXPECT_TRUE(Await([&] { return LoneTrainer(socket).Outcome() == "OK"; }));
  }
  EXPECT_THAT(RunToItsEnd(folder_ / "rival", {"--attach-socket=" + socket}).errors,
              HasSubstr("another daemon listens"));
}

}  // namespace
}  // namespace weightmesh
