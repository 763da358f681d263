// Daemons that start while their network has no carrier, or behind a firewall, and the ports that
// a daemon opens.
#include <gmock/gmock.h>

#include <fstream>
#include <sstream>

#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "client/include/weightmesh/weightmesh.h"
#include "tests/netns/network_test.h"
#include "tests/process/testing/daemon.h"
#include "tests/process/testing/programs.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;
using ::testing::Not;

constexpr int kDataPort = 7474;

class FirstContact : public NetworkTest {
 protected:
  void TearDown() override {
    if (!IsSkipped()) SetCarrier(0, true);
    NetworkTest::TearDown();
  }
  // Gives the interface in namespace k a carrier or takes it away, at the hub's end of the link.
  static bool SetCarrier(int k, bool there) {
    return std::system(
               absl::StrCat("ip -n ", network().hub(), " link set port", k, there ? " up" : " down")
                   .c_str()) == 0;
  }
};

TEST_F(FirstContact, ADaemonWaitsForTheCarrierAndSaysSo) {
  const TemporaryFolder folder;
  const std::string ip = StarNetwork::IpOf(0);
  const std::vector<std::string> arguments = {"--insecure-plaintext", "--listen=" + ip + ":7473"};
  const std::vector<std::string> program = InNamespace(0);
  ASSERT_TRUE(SetCarrier(0, false));
  Daemon early(folder.path() + "/early", arguments, program);
  ASSERT_TRUE(early.AwaitLog("network device wire has no carrier")) << early.Log();
  EXPECT_THAT(early.Log(), Not(HasSubstr("trainers attach at")));
  // The daemon tells every caller, too.
  std::vector<std::string> ask = InNamespace(0, kWeightmeshctl);
  ask.insert(ask.end(), {"--daemon", ip + ":7473", "topology"});
  Child asked(ask, folder.path() + "/asked.log");
  EXPECT_EQ(asked.Wait(), 1);
  EXPECT_THAT(ReadFile(folder.path() + "/asked.log"),
              AllOf(HasSubstr("weightmeshd at 10.78.0.1:7473: the daemon is not ready yet"),
                    HasSubstr("wire has no carrier"), HasSubstr("look at the cable")));

  const std::vector<std::string> check = {"--insecure-plaintext", "--listen=" + ip + ":0",
                                          "--check"};
  Daemon checked(folder.path() + "/check", check, program);
  EXPECT_EQ(checked.AwaitEnd(), 0) << checked.Log();
  EXPECT_THAT(checked.Log(), HasSubstr("would wait"));

  ASSERT_TRUE(SetCarrier(0, true));
  EXPECT_EQ(early.Address(), ip + ":7473") << early.Log();
  EXPECT_THAT(early.Log(), HasSubstr("tcp/wire"));
}

TEST_F(FirstContact, ATrainerWaitsWithItsDaemonForTheCarrier) {
  const TemporaryFolder folder;
  ASSERT_TRUE(SetCarrier(0, false));
  Daemon daemon(folder.path() + "/daemon",
                {"--insecure-plaintext", "--listen=" + StarNetwork::IpOf(0) + ":7473"},
                InNamespace(0));
  ASSERT_TRUE(daemon.AwaitLog("has no carrier")) << daemon.Log();

  std::vector<float> weights(100, 1.0F);
  const uint64_t shape = weights.size();
  void* const data = weights.data();
  weightmesh_tensor tensor = {};
  tensor.name = "w";
  tensor.shape = &shape;
  tensor.rank = 1;
  weightmesh_weights model = WEIGHTMESH_INIT(weightmesh_weights);
  model.data = &data;
  model.count = 1;
  const std::string socket = daemon.socket();
  weightmesh_options options = WEIGHTMESH_INIT(weightmesh_options);
  options.socket_path = socket.c_str();
  options.run_id = "early";
  // The trainer waits: now the carrier comes.
  options.progress = [](const char*, void*) { return SetCarrier(0, true) ? 0 : 1; };
  weightmesh_handle* handle = nullptr;
  EXPECT_EQ(weightmesh_attach(&options, &tensor, &model, &handle), WEIGHTMESH_OK)
      << weightmesh_message(handle) << daemon.Log();
  weightmesh_detach(handle);
}

TEST_F(FirstContact, ASignalEndsADaemonThatWaits) {
  const TemporaryFolder folder;
  ASSERT_TRUE(SetCarrier(0, false));
  Daemon daemon(folder.path() + "/daemon",
                {"--insecure-plaintext", "--listen=" + StarNetwork::IpOf(0) + ":7473"},
                InNamespace(0));
  ASSERT_TRUE(daemon.AwaitLog("has no carrier")) << daemon.Log();
  EXPECT_EQ(daemon.Kill(SIGTERM), 0);
}

TEST_F(FirstContact, OneOpenPortForTheDataIsEnough) {
  WEIGHTMESH_NEEDS("iptables");
  DaemonMeshOptions options =
      MeshOf(2, absl::StrCat("transport { data_ports: \"", kDataPort, "\" }"));
  const std::string open = absl::StrCat(options.sites[0].port, ",", kDataPort);
  for (int k : {0, 1}) {
    ASSERT_TRUE(
        Filter(k, "-A INPUT -p tcp -s 10.78.0.0/25 -m multiport ! --ports " + open + " -j DROP"));
  }
  DaemonMesh mesh(2, options);
  GossipRun run(&mesh, EndlessRun(2));
  EXPECT_TRUE(Await([&] { return ArrivedFrom(run, 0, 1) > 0; }));
  EXPECT_TRUE(Await([&] { return ArrivedFrom(run, 1, 0) > 0; }));
  run.ExpectStartWeights();
}

// The stream is not allowed, so no data arrives. The log and `weightmeshctl links` must say why.
TEST_F(FirstContact, AClosedDataPortIsReportedAndTheLinkHasNoPath) {
  WEIGHTMESH_NEEDS("iptables");
  DaemonMeshOptions options = MeshOf(2, "transport { paths: \"tcp\" }");
  for (int k : {0, 1}) {
    ASSERT_TRUE(Filter(k, absl::StrCat("-A INPUT -p tcp -s 10.78.0.0/25 -m multiport ! --ports ",
                                       options.sites[0].port, " -j DROP")));
  }
  DaemonMesh mesh(2, options);
  GossipRun run(&mesh, EndlessRun(2));
  for (int k : {0, 1}) {
    EXPECT_TRUE(Await([&] {
      return mesh.daemon(k).Log().find("answers calls, but no data comes") != std::string::npos;
    })) << mesh.daemon(k).Log();
  }
  const v1::LinkList links = mesh.Links(0);
  EXPECT_GT(links.links_size(), 0);
  for (const v1::Link& link : links.links()) {
    if (link.transport() == "local copy") continue;
    EXPECT_EQ(link.transport(), "");
    EXPECT_NE(link.reason(), "") << "nothing has come, or the link is anew";
  }
  Heal();
  EXPECT_TRUE(Await([&] { return ArrivedFrom(run, 0, 1) > 0; }));
  run.ExpectStartWeights();
}

// The local addresses at which somebody listens in the network namespace of `pid`, as in
// /proc/net: "0100007F:1D31".
std::vector<std::string> ListeningAt(pid_t pid) {
  constexpr char kListens[] = "0A";
  constexpr char kUnconnected[] = "07";  // of UDP
  std::vector<std::string> addresses;
  for (const std::string protocol : {"tcp", "tcp6", "udp", "udp6"}) {
    std::ifstream table(absl::StrCat("/proc/", pid, "/net/", protocol));
    std::string line;
    std::getline(table, line);  // the titles
    while (std::getline(table, line)) {
      std::istringstream fields(line);
      std::string number, local, remote, state;
      fields >> number >> local >> remote >> state;
      if (state == (protocol[0] == 't' ? kListens : kUnconnected)) addresses.push_back(local);
    }
  }
  return addresses;
}

bool IsLoopback(const std::string& address) {
  const std::string host = address.substr(0, address.find(':'));
  const bool is_v4 = host.size() == 8 || absl::StartsWith(host, "0000000000000000FFFF0000");
  return is_v4 ? absl::EndsWith(host, "7F") : host == "00000000000000000000000001000000";
}

TEST_F(FirstContact, ADefaultStartOpensNoPortToOtherMachines) {
  const TemporaryFolder folder;
  const Daemon daemon(folder.path(), {"--listen=", "--http="}, InNamespace(0));
  ASSERT_NE(daemon.Address(), "");
  const std::vector<std::string> all = ListeningAt(daemon.pid());
  EXPECT_FALSE(all.empty());
  for (const std::string& address : all) EXPECT_TRUE(IsLoopback(address)) << address;
}

}  // namespace
}  // namespace weightmesh
