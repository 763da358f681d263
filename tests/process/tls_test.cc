// TLS between real daemons: an authority is replaced while trainers train, both ends say what does
// not fit, and a daemon with default settings opens no port to other machines.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <filesystem>
#include <fstream>
#include <memory>
#include <sstream>
#include <string>
#include <vector>

#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "tests/process/testing/lone_daemon.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"
#include "tests/testing/certificates.h"
#include "tests/testing/other_user.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::IsEmpty;

constexpr absl::Duration kLimit = absl::Seconds(30);

// Writes the files of a node whose certificate `signer` has signed. `trusted`: all authorities.
void WriteNode(const std::string& folder, const std::string& name, const Authority& signer,
               const std::string& trusted) {
  TlsMaterial material = testing::Certify(signer, Role::kPeer, name);
  material.authority = trusted;
  testing::WriteTlsFiles(folder + "/" + name, material);
}

std::string TlsConfigOf(const std::string& folder) {
  const TlsFiles files = TlsFilesIn(folder);
  return absl::StrCat("tls { certificate_file: \"", files.certificate, "\" private_key_file: \"",
                      files.private_key, "\" authority_file: \"", files.authority, "\" }");
}

size_t CountOf(const std::string& text, const std::string& part) {
  size_t count = 0;
  for (size_t at = 0; (at = text.find(part, at)) != std::string::npos; at += part.size()) ++count;
  return count;
}

TEST(Tls, AnAuthorityIsReplacedWithoutALostPull) {
  constexpr int kDaemons = 3;
  const TemporaryFolder folder;
  const Authority old_one = testing::NewAuthority();
  const Authority new_one = testing::NewAuthority();
  const std::string both = old_one.pair().certificate + new_one.pair().certificate;
  const auto write_all = [&](const Authority& signer, const std::string& trusted) {
    for (int k = 0; k < kDaemons; ++k) {
      WriteNode(folder.path(), absl::StrCat("node-", k), signer, trusted);
    }
  };
  write_all(old_one, old_one.pair().certificate);
  DaemonMeshOptions mesh_options;
  mesh_options.config = "membership { sync_interval_ms: 100 }";
  for (int k = 0; k < kDaemons; ++k) {
    mesh_options.config_of.push_back(TlsConfigOf(absl::StrCat(folder.path(), "/node-", k)));
  }
  DaemonMesh mesh(kDaemons, mesh_options);
  GossipOptions options;
  options.run_id = "rotation";
  options.replicas = kDaemons;
  options.steps = 300;  // at least twice as long as the three replacements
  options.segments = 4;
  options.parameters = 20'000;
  options.step_ms.assign(kDaemons, 20);
  GossipRun run(&mesh, options);

  size_t replaced = 0;
  const auto replace = [&](const Authority& signer, const std::string& trusted) {
    write_all(signer, trusted);
    ++replaced;
    for (int k = 0; k < kDaemons; ++k) {
      EXPECT_TRUE(DaemonMesh::Await(
          [&] { return CountOf(mesh.DaemonLog(k), "new TLS files") == replaced; }, kLimit));
    }
  };
  replace(old_one, both);
  replace(new_one, both);
  replace(new_one, new_one.pair().certificate);
  for (int k = 0; k < kDaemons; ++k) {
    const TrainerResult result = run.Result(k, absl::Minutes(2));
    EXPECT_EQ(result.exit_code, 0);
    EXPECT_EQ(result.steps, options.steps);
    EXPECT_EQ(result.alone, 0u);
    EXPECT_EQ(result.Pulls(Outcome::kArrived), result.due) << result.DescribePulls();
    EXPECT_EQ(CountOf(mesh.DaemonLog(k), "silent"), 0u) << mesh.DaemonLog(k);
  }
}

class TwoDaemons : public ::testing::Test {
 protected:
  std::string Path(const std::string& name) const { return folder_.path() + "/" + name; }
  std::unique_ptr<LoneDaemon> Start(const std::string& name, std::vector<std::string> arguments) {
    auto daemon = std::make_unique<LoneDaemon>(Path(name), arguments);
    EXPECT_NE(daemon->Address(), "") << daemon->Log();
    return daemon;
  }

  const TemporaryFolder folder_;
  const Authority authority_ = testing::NewAuthority();
};

TEST_F(TwoDaemons, BothEndsSayThatOnlyOneSpeaksTls) {
  WriteNode(Path("tls"), "node-a", authority_, authority_.pair().certificate);
  const std::string tls = "--tls=" + Path("tls/node-a");
  const auto plain = Start("plain", {});
  const auto secure = Start("secure", {tls, "--seed=" + plain->Address()});
  EXPECT_TRUE(secure->AwaitLog("speaks plaintext, and this side TLS")) << secure->Log();
  EXPECT_TRUE(plain->AwaitLog("127.0.0.1 speaks TLS, and this daemon plaintext")) << plain->Log();
  const auto late = Start("late", {"--seed=" + secure->Address()});
  EXPECT_TRUE(late->AwaitLog("speaks TLS, and this side plaintext")) << late->Log();
  EXPECT_TRUE(secure->AwaitLog("127.0.0.1 speaks plaintext, and this daemon TLS")) << secure->Log();
}

TEST_F(TwoDaemons, BothEndsSayWhyACertificateIsRefused) {
  const Authority other = testing::NewAuthority();
  WriteNode(Path("tls"), "node-a", authority_, authority_.pair().certificate);
  // This one trusts both authorities, so only node-a refuses.
  WriteNode(Path("tls"), "node-b", other, authority_.pair().certificate + other.pair().certificate);
  const auto a = Start("a", {"--tls=" + Path("tls/node-a")});
  const auto b = Start("b", {"--tls=" + Path("tls/node-b"), "--seed=" + a->Address()});
  EXPECT_TRUE(b->AwaitLog("refuses the certificate of peer node-b")) << b->Log();
  EXPECT_TRUE(a->AwaitLog("a caller was refused: the certificate of peer node-b was signed by"))
      << a->Log();
}

TEST_F(TwoDaemons, ADaemonDoesNotStartWithTheCertificateOfAnOperator) {
  testing::WriteTlsFiles(Path("tls"), testing::Certify(authority_, Role::kOperator, "alice"));
  const EndedDaemon ended = RunToItsEnd(Path("a"), {"--tls=" + Path("tls")});
  EXPECT_EQ(ended.exit_code, 1);
  EXPECT_THAT(ended.errors,
              ::testing::HasSubstr("is of operator alice; a daemon needs one of a peer"));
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

// In a network of its own, where all default ports are free.
TEST_F(TwoDaemons, ADefaultStartOpensNoPortToOtherMachines) {
  WEIGHTMESH_SKIP_UNLESS_ROOT();
  LoneDaemon daemon(Path("default"), {"--listen=127.0.0.1:7473"},
                    {"/usr/bin/unshare", "--net", "/bin/sh", "-c",
                     "ip link set lo up && exec \"$0\" \"$@\"", kWeightmeshd});
  ASSERT_NE(daemon.Address(), "") << daemon.Log();
  const std::vector<std::string> all = ListeningAt(daemon.child().pid());
  EXPECT_FALSE(all.empty());
  std::vector<std::string> open;
  for (const std::string& address : all) {
    if (!IsLoopback(address)) open.push_back(address);
  }
  EXPECT_THAT(open, IsEmpty()) << daemon.Log();
}

}  // namespace
}  // namespace weightmesh
