// The weightmeshctl program with a real server and a fake core: output and exit codes.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <sys/stat.h>
#include <sys/wait.h>

#include <cstdio>
#include <filesystem>
#include <memory>
#include <string>
#include <vector>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_split.h"
#include "daemon/control/server.h"
#include "daemon/control/tls/own_certificate.h"
#include "daemon/control/tls/tls_files.h"
#include "google/protobuf/util/json_util.h"
#include "proto/weightmesh/v1/mesh.pb.h"
#include "tests/control/fake_mesh.h"
#include "tests/testing/paths.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;
using ::testing::Not;
using ::testing::StartsWith;

struct Result {
  int exit_code = -1;
  std::string out;  // standard output and standard error together
};

// Runs `weightmeshctl <arguments>` in a shell, with `environment` ("NAME=value ...") set.
Result RunCtl(const std::string& arguments, const std::string& environment = "") {
  const std::string command = absl::StrCat("unset WEIGHTMESH_DAEMON; ", environment, " timeout 30 ",
                                           BuildPath("bin/weightmeshctl"), " ", arguments, " 2>&1");
  Result result;
  FILE* const pipe = popen(command.c_str(), "r");
  if (pipe == nullptr) return result;
  char buffer[4096];
  for (size_t got; (got = fread(buffer, 1, sizeof buffer, pipe)) > 0;) {
    result.out.append(buffer, got);
  }
  const int status = pclose(pipe);
  if (WIFEXITED(status)) result.exit_code = WEXITSTATUS(status);
  return result;
}

class Ctl : public ::testing::Test {
 protected:
  void SetUp() override {
    auto server = ControlServer::Start("127.0.0.1:0", &source_, &handler_);
    ASSERT_TRUE(server.ok()) << server.status();
    server_ = *std::move(server);
  }

  Result Ask(const std::string& arguments) {
    return RunCtl(absl::StrCat("--daemon ", server_->address(), " ", arguments));
  }

  testing::FakeMeshSource source_;
  testing::FakePeerHandler handler_;
  std::unique_ptr<ControlServer> server_;
};

TEST_F(Ctl, AnActionGetsItsNameAndItsWait) {
  EXPECT_THAT(Ask("checkpoint --run gpt").out,
              HasSubstr("run gpt: 1 of 1 replicas have saved step 60"));
  EXPECT_THAT(Ask("stop --wait-ms 7000").out, HasSubstr("stopped and saved step 7;"));
  EXPECT_THAT(Ask("evict node-c").out, AllOf(StartsWith("node-c ("), HasSubstr("is evicted")));
  EXPECT_THAT(Ask("admit -- -c").out, AllOf(StartsWith("-c ("), HasSubstr("is admitted")));
  EXPECT_THAT(Ask("undrain").out, HasSubstr("accepts trainers"));
  for (const char* wrong : {"evict", "stop --watch", "stop --wait-ms 0", "stop now"}) {
    EXPECT_EQ(Ask(wrong).exit_code, 2) << wrong;
  }
}

TEST_F(Ctl, EveryCommandAnswers) {
  const struct {
    const char* arguments;
    const char* words;
  } cases[] = {{"topology", "2 daemons, 2 replicas"},
               {"topology --run letters", "node1/0"},
               {"stats", "6 late, 4 dead"},
               {"stats --sources", "PULLED FROM"},
               {"stats --segments", "SEGMENT"},
               {"links", "no RDMA device"},
               {"runs", "derangement"},
               {"config", "TCP_TX_SEG_SIZE"},
               {"schedule --run letters --round 5 --segment 1", "round 5, derangement, segment 1"},
               {"schedule", "run letters, round 101, derangement, segment 0"},
               {"schedule --all-segments", "S0  S1"},
               {"doctor", "All is well."}};
  for (const auto& c : cases) {
    const Result result = Ask(c.arguments);
    EXPECT_EQ(result.exit_code, 0) << c.arguments << "\n" << result.out;
    EXPECT_THAT(result.out, HasSubstr(c.words)) << c.arguments;
  }
}

TEST_F(Ctl, JsonIsTheMessage) {
  const Result result = Ask("--output json stats --segments");
  ASSERT_EQ(result.exit_code, 0) << result.out;
  EXPECT_THAT(result.out, HasSubstr("\"rounds_published\""));  // the name in the .proto file
  v1::Stats stats;
  ASSERT_TRUE(google::protobuf::util::JsonStringToMessage(result.out, &stats).ok()) << result.out;
  EXPECT_EQ(stats.replicas(0).bytes_received(), 3u << 20);
  EXPECT_EQ(stats.replicas(0).segments_size(), 2);
  const Result matrix = Ask("schedule --all-segments --output json");
  EXPECT_EQ(matrix.exit_code, 0);
  EXPECT_THAT(matrix.out, AllOf(StartsWith("{\"tables\":[{\"run_id\":\"letters\""),
                                HasSubstr("\"segment\":1")));
}

TEST_F(Ctl, WatchRepeatsInPlainBlocks) {
  const Result result = Ask("runs --watch --count 3 --interval-ms 10");
  EXPECT_EQ(result.exit_code, 0) << result.out;
  EXPECT_THAT(result.out, Not(HasSubstr("\x1b")));
  const std::vector<std::string> blocks = absl::StrSplit(result.out, "\n\n");
  ASSERT_EQ(blocks.size(), 3u) << result.out;
  for (const std::string& block : blocks) EXPECT_THAT(block, StartsWith("RUN"));
  const Result json = Ask("links --watch --count 3 --interval-ms 10 --output json");
  const std::vector<std::string> lines = absl::StrSplit(json.out, '\n', absl::SkipEmpty());
  ASSERT_EQ(lines.size(), 3u) << json.out;
  for (const std::string& line : lines) {
    v1::LinkList links;
    EXPECT_TRUE(google::protobuf::util::JsonStringToMessage(line, &links).ok()) << line;
  }
}

TEST_F(Ctl, TheEnvironmentNamesTheDaemonAndTheOptionWins) {
  EXPECT_EQ(RunCtl("runs", absl::StrCat("WEIGHTMESH_DAEMON=", server_->address())).exit_code, 0);
  EXPECT_EQ(
      RunCtl(absl::StrCat("runs --daemon ", server_->address()), "WEIGHTMESH_DAEMON=192.0.2.1:1 ")
          .exit_code,
      0);
}

TEST_F(Ctl, ErrorsOfTheDaemonGiveExitCodeOne) {
  const Result unknown = Ask("stats --run leters");
  EXPECT_EQ(unknown.exit_code, 1);
  EXPECT_EQ(unknown.out, absl::StrCat("weightmeshctl: weightmeshd at ", server_->address(),
                                      ": run \"leters\" is not known to this daemon; it knows "
                                      "\"letters\"\n"));
  const Result matrix = Ask("schedule --all-segments --run leters");
  EXPECT_EQ(matrix.exit_code, 1);
  EXPECT_THAT(matrix.out, HasSubstr("it knows letters"));
  const Result segment = Ask("schedule --segment 2");
  EXPECT_EQ(segment.exit_code, 1);
  EXPECT_THAT(segment.out, HasSubstr("the run has 2 segments"));
  source_.FailWith(absl::ResourceExhaustedError("the core's queue is full"));
  EXPECT_EQ(Ask("runs").exit_code, 1);
  EXPECT_EQ(Ask("runs --watch").exit_code, 1);
}

TEST_F(Ctl, AMissingDaemonIsReportedWithTheCure) {
  const std::string address = server_->address();
  server_.reset();
  const Result result = RunCtl(absl::StrCat("--daemon ", address, " topology"));
  EXPECT_EQ(result.exit_code, 1);
  EXPECT_THAT(result.out, AllOf(StartsWith("weightmeshctl: no weightmeshd answers at " + address +
                                           " (Connection refused)"),
                                HasSubstr("start it"), HasSubstr("--daemon")));
}

// Never answers the question for links.
class SilentSource : public testing::FakeMeshSource {
 public:
  void Links(Done<LinksReport> done) override { kept_.push_back(std::move(done)); }

 private:
  std::vector<Done<LinksReport>> kept_;
};

TEST(CtlTimeout, ATimeoutIsReportedWithTheCure) {
  SilentSource source;
  testing::FakePeerHandler handler;
  const auto server = ControlServer::Start("127.0.0.1:0", &source, &handler);
  ASSERT_TRUE(server.ok()) << server.status();
  const Result result =
      RunCtl(absl::StrCat("--daemon ", (*server)->address(), " --timeout-ms 50 links"));
  EXPECT_EQ(result.exit_code, 1);
  EXPECT_THAT(result.out,
              AllOf(HasSubstr("did not answer within 50ms"), HasSubstr("--timeout-ms")));
}

TEST(CtlUsage, WrongUsageIsTwoAndHelpIsZero) {
  for (const char* arguments :
       {"", "frobnicate", "stats --no-such-option", "--output xml runs", "--timeout-ms 0 runs",
        "schedule --segment 1 --all-segments", "schedule --round -1",
        "schedule --segment 4294967296", "--daemon nowhere runs"}) {
    const Result result = RunCtl(arguments);
    EXPECT_EQ(result.exit_code, 2) << arguments << "\n" << result.out;
    EXPECT_NE(result.out, "") << arguments;
  }
  const Result help = RunCtl("--help");
  EXPECT_EQ(help.exit_code, 0);
  EXPECT_THAT(help.out, AllOf(HasSubstr("topology"), HasSubstr("--watch"), HasSubstr("Exit codes"),
                              HasSubstr("127.0.0.1:7473")));
  EXPECT_EQ(RunCtl("schedule --help").exit_code, 0);
  const Result version = RunCtl("--version");
  EXPECT_EQ(version.exit_code, 0);
  EXPECT_THAT(version.out, StartsWith("weightmeshctl 0."));
}

TEST_F(Ctl, EventsAreListedInOrder) {
  const Result result = Ask("events");
  EXPECT_EQ(result.exit_code, 0) << result.out;
  EXPECT_THAT(result.out, StartsWith("(3 earlier events were dropped)\n"));
  EXPECT_THAT(result.out, HasSubstr(".000           node a is in the mesh\n"));
  EXPECT_THAT(result.out, HasSubstr(".500  warning  node b is dead: it did not answer\n"));
}

TEST_F(Ctl, WithWatchEachEventIsPrintedOnce) {
  const Result result = Ask("events --watch --interval-ms 10 --count 3");
  EXPECT_EQ(result.exit_code, 0) << result.out;
  EXPECT_EQ(std::vector<std::string>(absl::StrSplit(result.out, "node b is dead")).size(), 2u)
      << result.out;
  const Result json = Ask("events --watch --interval-ms 10 --count 2 --output json");
  EXPECT_EQ(json.exit_code, 0) << json.out;
  EXPECT_THAT(json.out, HasSubstr("\"text\":\"node a is in the mesh\"}\n{"));
}

TEST_F(Ctl, DrainNamesTheReplicasThatLeaveAndWaits) {
  const Result result = Ask("drain --deadline-ms 7000");
  EXPECT_EQ(result.exit_code, 0) << result.out;
  EXPECT_THAT(result.out, HasSubstr("replica node0/0 of run letters leaves: it takes no part from "
                                    "round 7\nreplica node0/0 of run letters has left\ndrained: 1 "
                                    "replica; 127.0.0.1:"));
  EXPECT_THAT(result.out, HasSubstr(" accepts no more trainers\n"));
  EXPECT_EQ(Ask("drain --watch").exit_code, 2);
  EXPECT_EQ(Ask("drain --deadline-ms 3600001").exit_code, 2);
  const Result json = Ask("drain --output json");
  EXPECT_EQ(json.exit_code, 0) << json.out;
  EXPECT_THAT(json.out, HasSubstr("\"state\": \"REPLICA_STATE_DRAINING\""));
}

TEST_F(Ctl, TraceNamesTheDaemonsThatItLacks) {
  const TemporaryFolder folder;
  const std::string path = folder.path() + "/trace";
  const Result result = Ask(absl::StrCat("trace --seconds 0.1 --output-file ", path));
  EXPECT_EQ(result.exit_code, 0) << result.out;
  EXPECT_THAT(result.out,
              AllOf(HasSubstr("the trace lacks daemon "), HasSubstr(": connection refused\n"),
                    HasSubstr(path + ": 1 daemon, "), HasSubstr("right within "),
                    HasSubstr("https://ui.perfetto.dev")));
  EXPECT_GT(std::filesystem::file_size(path), 0u);
  const Result nowhere = Ask(absl::StrCat("trace --output-file ", folder.path(), "/no/trace"));
  EXPECT_EQ(nowhere.exit_code, 1);
  EXPECT_THAT(nowhere.out, HasSubstr("choose another --output-file"));
  EXPECT_EQ(Ask("trace --watch").exit_code, 2);
  EXPECT_EQ(Ask("trace --output json").exit_code, 2);
}

// Makes the certificates of a mesh, and uses them.
class CtlTls : public ::testing::Test {
 protected:
  void SetUp() override {
    const Result made = New("--peer node-a --operator me");
    ASSERT_EQ(made.exit_code, 0) << made.out;
    EXPECT_THAT(made.out, AllOf(HasSubstr("/authority: a new authority"),
                                HasSubstr("/peer/node-a: spiffe://weightmesh/peer/node-a\n"),
                                HasSubstr("/operator/me: spiffe://weightmesh/operator/me\n")));
    auto own = OwnCertificate::Open(TlsFilesIn(Path("peer/node-a")));
    ASSERT_TRUE(own.ok()) << own.status();
    ServerOptions options;
    options.gatekeeper = std::make_shared<Gatekeeper>(*own);
    auto server = ControlServer::Start("127.0.0.1:0", &source_, &handler_, options);
    ASSERT_TRUE(server.ok()) << server.status();
    server_ = *std::move(server);
  }
  std::string Path(const std::string& name) const { return folder_.path() + "/" + name; }
  Result New(const std::string& arguments) const {
    return RunCtl(absl::StrCat("certificates new ", folder_.path(), " ", arguments));
  }
  Result Ask(const std::string& arguments, const std::string& environment = "") const {
    return RunCtl(absl::StrCat("--daemon ", server_->address(), " ", arguments), environment);
  }

  const TemporaryFolder folder_;
  testing::FakeMeshSource source_;
  testing::FakePeerHandler handler_;
  std::unique_ptr<ControlServer> server_;
};

TEST_F(CtlTls, OptionsAndEnvironmentNameTheCertificate) {
  const std::string me = Path("operator/me");
  EXPECT_EQ(Ask("runs --tls " + me).exit_code, 0);
  EXPECT_EQ(Ask("runs", "WEIGHTMESH_TLS=" + me).exit_code, 0);
  EXPECT_EQ(Ask(absl::StrCat("runs --certificate ", me, "/certificate.pem --key ", me,
                             "/private_key.pem --authority ", me, "/authority.pem"))
                .exit_code,
            0);
  EXPECT_EQ(Ask("runs", absl::StrCat("WEIGHTMESH_CERTIFICATE=", me, "/certificate.pem ",
                                     "WEIGHTMESH_KEY=", me, "/private_key.pem ",
                                     "WEIGHTMESH_AUTHORITY=", me, "/authority.pem"))
                .exit_code,
            0);
  const Result drained = Ask("drain --tls " + me);
  EXPECT_EQ(drained.exit_code, 0) << drained.out;
}

TEST_F(CtlTls, ErrorsNameTheCure) {
  const Result plaintext = Ask("runs");
  EXPECT_EQ(plaintext.exit_code, 1);
  EXPECT_THAT(plaintext.out, AllOf(HasSubstr("speaks TLS"), HasSubstr("--tls")));
  const Result node = Ask("drain --tls " + Path("peer/node-a"));
  EXPECT_EQ(node.exit_code, 1);
  EXPECT_THAT(node.out, AllOf(HasSubstr("peer node-a may not call"), HasSubstr("an operator")));
  const Result half = Ask(absl::StrCat("runs --key ", Path("operator/me/private_key.pem")));
  EXPECT_EQ(half.exit_code, 2);
  EXPECT_THAT(half.out, HasSubstr("--certificate, --key and --authority"));
  const Result missing = Ask("runs --tls /nowhere");
  EXPECT_EQ(missing.exit_code, 2);
  EXPECT_THAT(missing.out, HasSubstr("/nowhere/certificate.pem"));
}

TEST_F(CtlTls, AnAuthorityIsNeverReplaced) {
  const std::string authority = ReadFile(Path("authority/certificate.pem"));
  const std::string key = ReadFile(Path("authority/private_key.pem"));
  const std::string node = ReadFile(Path("peer/node-a/certificate.pem"));
  const Result again = New("--peer node-a --viewer grafana");
  EXPECT_EQ(again.exit_code, 0) << again.out;
  EXPECT_THAT(again.out, AllOf(HasSubstr("peer/node-a, renewed"), HasSubstr("viewer/grafana"),
                               Not(HasSubstr("new authority"))));
  EXPECT_EQ(ReadFile(Path("authority/certificate.pem")), authority);
  EXPECT_EQ(ReadFile(Path("authority/private_key.pem")), key);
  EXPECT_NE(ReadFile(Path("peer/node-a/certificate.pem")), node);

  std::filesystem::remove(Path("authority/private_key.pem"));
  const Result without_key = New("--peer node-b");
  EXPECT_EQ(without_key.exit_code, 1);
  EXPECT_THAT(without_key.out, AllOf(HasSubstr("cannot sign"), HasSubstr("bring back")));
  EXPECT_EQ(ReadFile(Path("authority/certificate.pem")), authority);
  EXPECT_FALSE(std::filesystem::exists(Path("peer/node-b")));
}

TEST_F(CtlTls, OnlyTheUserCanReadPrivateKeys) {
  for (const char* key : {"authority/private_key.pem", "peer/node-a/private_key.pem",
                          "operator/me/private_key.pem"}) {
    struct stat file {};
    ASSERT_EQ(stat(Path(key).c_str(), &file), 0) << key;
    EXPECT_EQ(file.st_mode & 0777, 0600u) << key;
  }
}

TEST(CtlCertificates, WrongNamesMakeNothing) {
  const TemporaryFolder folder;
  for (const char* arguments : {"", "--peer ../x", "--peer 'a b'", "--peer a --domain x/y"}) {
    const Result result =
        RunCtl(absl::StrCat("certificates new ", folder.path(), "/new ", arguments));
    EXPECT_EQ(result.exit_code, 1) << arguments << result.out;
    EXPECT_FALSE(std::filesystem::exists(folder.path() + "/new")) << arguments;
  }
}

}  // namespace
}  // namespace weightmesh
