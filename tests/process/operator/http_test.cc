// The HTTP server of real daemons while trainers train.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <httplib.h>

#include <cstdio>
#include <string>
#include <vector>

#include "absl/strings/str_cat.h"
#include "tests/process/testing/daemon.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"
#include "tests/testing/machine.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::HasSubstr;
using ::testing::Not;

// "http://ADDRESS shows the mesh" in the log.
std::string HttpAddressOf(const Daemon& daemon) {
  EXPECT_TRUE(daemon.AwaitLog(" shows the mesh")) << daemon.Log();
  const std::string log = daemon.Log();
  const size_t begin = log.find("http://");
  return begin == std::string::npos ? "" : log.substr(begin, log.find(' ', begin) - begin);
}

httplib::Response Get(const std::string& address, const std::string& path) {
  httplib::Client client(address);
  client.set_read_timeout(60);
  const httplib::Result result = client.Get(path);
  return result ? *result : httplib::Response();
}

// The part that does not change while the daemon runs.
std::string ConfigIn(const std::string& json) {
  return json.substr(0, json.find("\"transport_settings\""));
}

std::string OutputOf(const std::string& command) {
  FILE* const pipe = popen((command + " 2>&1").c_str(), "r");
  std::string said;
  for (int c; (c = std::fgetc(pipe)) != EOF;) said += static_cast<char>(c);
  pclose(pipe);
  return said;
}

TEST(Http, ShowsARunAndItsDrain) {
  DaemonMesh mesh(2, {.arguments = {"--http=127.0.0.1:0"}});
  GossipOptions options;
  options.run_id = "shown";
  options.replicas = 2;
  options.steps = 0;
  options.parameters = 50'000;
  GossipRun run(&mesh, options);
  const std::string http = HttpAddressOf(mesh.daemon(0));

  ASSERT_TRUE(run.AwaitRounds(5));
  const std::string metrics = Get(http, "/metrics").body;
  EXPECT_THAT(metrics, HasSubstr("\nweightmesh_ready 1\n"));
  EXPECT_THAT(metrics, HasSubstr("\nweightmesh_nodes_reachable 2\n"));
  EXPECT_THAT(metrics, HasSubstr("\nweightmesh_run_replicas_live{run=\"shown\"} 2\n"));
  const std::string pulls = absl::StrCat("\nweightmesh_pulls_total{run=\"shown\",replica=\"",
                                         ReplicaName(0), "\",outcome=");
  EXPECT_THAT(metrics, HasSubstr(absl::StrCat(pulls, "\"corrupt\"} 0\n")));
  EXPECT_THAT(metrics, Not(HasSubstr(absl::StrCat(pulls, "\"arrived\"} 0\n"))));
  EXPECT_THAT(metrics, HasSubstr(absl::StrCat("\nweightmesh_link_up{peer=\"", mesh.address(1))));

  const std::string ctl = absl::StrCat(kWeightmeshctl, " --daemon ", mesh.address(0), " ");
  const std::string config = ConfigIn(Get(http, "/api/config").body);
  EXPECT_THAT(config, HasSubstr("\"http_address\""));
  EXPECT_EQ(config, ConfigIn(OutputOf(ctl + "--output json config")));
  EXPECT_EQ(Get(http, "/readyz").status, 200);
  OutputOf(ctl + "drain");
  EXPECT_EQ(Get(http, "/readyz").status, 503);
  EXPECT_THAT(Get(http, "/readyz").body, HasSubstr("drains"));
  EXPECT_EQ(Get(http, "/livez").status, 200);
}

// `ulimit -s unlimited` gives threads small stacks, and httplib reads this header by recursion.
TEST(Http, SurvivesALongHeaderWhereTheStackIsUnlimited) {
  WEIGHTMESH_NEEDS("unlimited-stack");
  const TemporaryFolder folder;
  const Daemon daemon(folder.path(), {"--http=127.0.0.1:0"},
                      {"/bin/sh", "-ec", "ulimit -s unlimited; exec \"$@\"", "sh", kWeightmeshd});
  const std::string http = HttpAddressOf(daemon);
  httplib::Client(http).Get("/livez", {{"Range", "bytes=" + std::string(7900, '1') + "-1"}});
  EXPECT_EQ(Get(http, "/livez").status, 200) << daemon.Log();
}

TEST(Http, OnlyTheDefaultPortMayBeTaken) {
  const TemporaryFolder folder;
  const Daemon first(folder / "1", {"--http=127.0.0.1:0"});
  const std::string taken = HttpAddressOf(first).substr(7);
  const EndedDaemon second = RunToItsEnd(folder / "2", {"--http=" + taken});
  EXPECT_EQ(second.exit_code, 1);
  EXPECT_THAT(second.errors, HasSubstr("http_address: cannot listen on " + taken));

  // Two daemons want the default port. Another process on this machine may have it, too.
  const Daemon third(folder / "3", {"--http="});
  const Daemon fourth(folder / "4", {"--http="});
  EXPECT_NE(third.Address(), fourth.Address());
  EXPECT_THAT(third.Log() + fourth.Log(), HasSubstr("there is no HTTP server: cannot listen on"));
}

}  // namespace
}  // namespace weightmesh
