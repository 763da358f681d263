// Daemons that must not start. The test checks the exit status and the last line, which must name
// the fault and the cure.
#include <gmock/gmock.h>
#include <grpcpp/grpcpp.h>
#include <gtest/gtest.h>
#include <signal.h>

#include <cstdlib>
#include <filesystem>
#include <fstream>

#include "tests/process/testing/daemon.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/programs.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;

constexpr int kFailed = 1;
constexpr int kUsage = 2;

std::unique_ptr<v1::MeshService::Stub> StubOf(Daemon& daemon) {
  return v1::MeshService::NewStub(
      grpc::CreateChannel(daemon.Address(), grpc::InsecureChannelCredentials()));
}

// The reason that the daemon gives for its end.
std::string LastLine(const std::string& errors) {
  return errors.substr(errors.rfind('\n', errors.size() - 2) + 1);
}

class BadStartTest : public ::testing::Test {
 protected:
  std::string Path(const std::string& name) const { return folder_.path() + "/" + name; }
  // Expects that --check gives the same reason as the start.
  EndedDaemon Run(std::vector<std::string> arguments) {
    const std::string name = "daemon" + std::to_string(runs_++);
    const EndedDaemon ended = RunToItsEnd(Path(name), arguments);
    arguments.push_back("--check");
    const EndedDaemon checked = RunToItsEnd(Path("check-of-" + name), arguments);
    EXPECT_EQ(checked.exit_code, ended.exit_code) << checked.errors;
    EXPECT_EQ(LastLine(checked.errors), LastLine(ended.errors));
    return ended;
  }
  EndedDaemon RunConfig(const std::string& name, const std::string& text) {
    return Run({"--config=" + folder_.Write(name, text)});
  }

  TemporaryFolder folder_;
  int runs_ = 0;
};

TEST_F(BadStartTest, AConfigurationThatIsWrong) {
  struct Case {
    std::string name;
    std::string text;
    std::vector<std::string> expected;
  };
  const Case cases[] = {
      {"field.textproto", "seeds: \"a:1\"\nlisten: \"b:1\"\n", {"field.textproto:2:", "listen"}},
      {"type.textproto", "limits {\n  runs_max: \"many\"\n}\n", {"type.textproto:2:", "many"}},
      {"range.textproto",
       "limits {\n  runs_max: 2\n  replicas_max: 2000\n}\n",
       {"range.textproto:3:3: ", "limits.replicas_max is 2000", "1 to 1024"}},
      {"faults.textproto",
       "transport {\n  faults { seed: 3 }\n}\n",
       {"faults.textproto:2:3: ", "transport.faults", "not built into this weightmeshd"}},
      {"field.json",
       "{\"limits\": {\"runs\": 1}}",
       {"field.json", "limits.runs", "the fields are"}},
      {"type.json", "{\"limits\": {\"runsMax\": \"many\"}}", {"type.json"}},
      {"range.json",
       "{\"membership\": {\"syncIntervalMs\": 1}}",
       {"range.json", "membership.sync_interval_ms is 1", "50 to 60000"}},
  };
  for (const Case& one : cases) {
    const EndedDaemon ended = RunConfig(one.name, one.text);
    EXPECT_EQ(ended.exit_code, kUsage) << one.name;
    for (const std::string& part : one.expected) EXPECT_THAT(ended.errors, HasSubstr(part));
  }
}

TEST_F(BadStartTest, AFlagThatIsWrong) {
  const EndedDaemon flag = Run({"--lisen=127.0.0.1:0"});
  EXPECT_EQ(flag.exit_code, kUsage);
  EXPECT_THAT(flag.errors, HasSubstr("--lisen"));
  const EndedDaemon path = Run({"--attach-socket=/tmp/" + std::string(120, 'a')});
  EXPECT_EQ(path.exit_code, kUsage);
  EXPECT_THAT(path.errors, AllOf(HasSubstr("attach_socket"), HasSubstr("at most 107")));
  const EndedDaemon group = Run({"--attach-group=no-such-group"});
  EXPECT_EQ(group.exit_code, kFailed);
  EXPECT_THAT(group.errors, AllOf(HasSubstr("no-such-group"), HasSubstr("groupadd")));
}

TEST_F(BadStartTest, AnAddressThatIsNotThisMachines) {
  const EndedDaemon foreign = Run({"--listen=203.0.113.7:0", "--insecure-plaintext"});
  EXPECT_EQ(foreign.exit_code, kFailed);
  EXPECT_THAT(foreign.errors, AllOf(HasSubstr("203.0.113.7"), HasSubstr("address")));
}

TEST_F(BadStartTest, DataPortsThatAreTaken) {
  Daemon first(Path("first"));
  const std::string address = first.Address();
  const std::string port = address.substr(address.rfind(':') + 1);
  const EndedDaemon second = Run({"--data-ports=" + port});
  EXPECT_EQ(second.exit_code, kFailed);
  EXPECT_THAT(second.errors, AllOf(HasSubstr("data_ports"), HasSubstr(port), HasSubstr("in use")));
}

// The environment sets UCX up for InfiniBand, and this machine has none.
TEST_F(BadStartTest, UcxSettingsThatLeaveNoNetwork) {
  struct Case {
    std::string variable;
    std::string value;
  };
  for (const Case& one : {Case{"UCX_NET_DEVICES", "mlx5_77:1"}, Case{"UCX_NET_DEVICES", ""},
                          Case{"UCX_TLS", "rc_no_such"}, Case{"UCX_TLS", "sm,self"}}) {
    ::setenv(one.variable.c_str(), one.value.c_str(), 1);
    const EndedDaemon ended = Run({});
    ::unsetenv(one.variable.c_str());
    EXPECT_EQ(ended.exit_code, kFailed) << one.variable << "=" << one.value;
    EXPECT_THAT(LastLine(ended.errors), HasSubstr(one.variable + "=" + one.value));
  }
}

TEST_F(BadStartTest, APortThatIsInUse) {
  Daemon first(Path("first"));
  const std::string address = first.Address();
  ASSERT_NE(address, "") << first.Log();
  const EndedDaemon second = Run({"--listen=" + address});
  EXPECT_EQ(second.exit_code, kFailed);
  EXPECT_THAT(second.errors, AllOf(HasSubstr(address), HasSubstr("in use"), HasSubstr("choose")));
}

TEST_F(BadStartTest, ASocketAndAStateDirectoryOfALiveDaemon) {
  Daemon first(Path("first"));
  ASSERT_NE(first.Address(), "");
  const EndedDaemon socket = Run({"--attach-socket=" + first.socket()});
  EXPECT_EQ(socket.exit_code, kFailed);
  EXPECT_THAT(socket.errors, AllOf(HasSubstr("another daemon listens at " + first.socket()),
                                   HasSubstr("another path")));
  const EndedDaemon state = Run({"--state-directory=" + Path("first/state")});
  EXPECT_EQ(state.exit_code, kFailed);
  EXPECT_THAT(state.errors, AllOf(HasSubstr(Path("first/state")), HasSubstr("--state-directory"),
                                  HasSubstr(std::to_string(first.pid()))));
  EXPECT_TRUE(std::filesystem::exists(first.socket()));
}

TEST_F(BadStartTest, FilesOfADeadDaemonAreTakenOver) {
  {
    Daemon dead(Path("daemon"));
    ASSERT_NE(dead.Address(), "");
    dead.Kill();
    ASSERT_TRUE(std::filesystem::exists(dead.socket()));
  }
  Daemon next(Path("daemon"));
  EXPECT_NE(next.Address(), "");
}

TEST_F(BadStartTest, AStateDirectoryThatCannotBeWritten) {
  const std::string file = folder_.Write("file", "");
  const EndedDaemon no_folder = Run({"--state-directory=" + file + "/state"});
  EXPECT_EQ(no_folder.exit_code, kFailed);
  EXPECT_THAT(no_folder.errors, AllOf(HasSubstr(file + "/state"), HasSubstr("--state-directory")));
  const EndedDaemon no_log = Run({"--log-file=" + file + "/log"});
  EXPECT_EQ(no_log.exit_code, kFailed);
  EXPECT_THAT(no_log.errors, AllOf(HasSubstr(file + "/log"), HasSubstr("--log-file")));
}

TEST_F(BadStartTest, ADamagedNodeId) {
  std::filesystem::create_directory(Path("state"));
  std::ofstream(Path("state/node_id")) << "rubbish\n";
  const EndedDaemon ended = Run({"--state-directory=" + Path("state")});
  EXPECT_EQ(ended.exit_code, kFailed);
  EXPECT_THAT(ended.errors, AllOf(HasSubstr(Path("state/node_id") + " is damaged"),
                                  HasSubstr("delete it"), HasSubstr("new identity")));
}

// Two daemons have the same node_id, as after cloning a disk. A third daemon finds that out and
// refuses the one that started later.
TEST_F(BadStartTest, AClonedNodeId) {
  Daemon witness(Path("witness"), {"--sync-interval-ms=100"});
  const std::string seed = "--seed=" + witness.Address();
  Daemon original(Path("original"), {seed, "--sync-interval-ms=100"});
  ASSERT_NE(original.Address(), "");
  // The order of two starts is unknown if they are closer together than this.
  ASSERT_TRUE(Await([&] {
    v1::Stats stats;
    grpc::ClientContext context;
    return StubOf(original)->GetStats(&context, {}, &stats).ok() && stats.uptime_ms() > 1500;
  }));
  std::filesystem::create_directories(Path("clone"));
  std::filesystem::copy(Path("original/state"), Path("clone/state"),
                        std::filesystem::copy_options::recursive);
  Daemon clone(Path("clone"), {seed, "--sync-interval-ms=100"});
  EXPECT_EQ(clone.AwaitEnd(), kFailed) << clone.Log();
  EXPECT_THAT(clone.Log(),
              AllOf(HasSubstr("weightmeshd: "), HasSubstr(" with "), HasSubstr("node_id"),
                    HasSubstr(original.Address()), HasSubstr("delete node_id")));
  EXPECT_TRUE(witness.AwaitLog("it is refused")) << witness.Log();

  // The original daemon may restart at another port.
  original.Kill();
  Daemon again(Path("original"), {seed, "--sync-interval-ms=100"});
  const std::string address = again.Address();
  ASSERT_NE(address, "") << again.Log();
  EXPECT_TRUE(Await([&] {
    grpc::ClientContext context;
    v1::Topology topology;
    if (!StubOf(witness)->GetTopology(&context, {}, &topology).ok()) return false;
    for (const v1::Node& node : topology.nodes()) {
      if (node.info().control_address() == address && node.reachable()) return true;
    }
    return false;
  })) << witness.Log();
}

}  // namespace
}  // namespace weightmesh
