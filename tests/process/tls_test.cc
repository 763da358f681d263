// TLS between real daemons: an authority is replaced while trainers train, and both ends say what
// does not fit.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <filesystem>
#include <memory>
#include <string>
#include <vector>

#include "absl/strings/str_cat.h"
#include "tests/process/testing/daemon.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"
#include "tests/testing/certificates.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh::tls_test {
namespace {

using ::testing::ContainsRegex;
using ::testing::Not;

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
  size_t generation = 0;
  // Replaces all files at once, by a link to their folder, as Kubernetes does.
  const auto write_all = [&](const Authority& signer, const std::string& trusted) {
    const std::string files = folder / std::to_string(generation++);
    for (int k = 0; k < kDaemons; ++k) WriteNode(files, absl::StrCat("node-", k), signer, trusted);
    std::filesystem::create_directory_symlink(files, folder / "next");
    std::filesystem::rename(folder / "next", folder / "now");
  };
  write_all(old_one, old_one.pair().certificate);
  DaemonMeshOptions mesh_options;
  mesh_options.config = "membership { sync_interval_ms: 100 }";
  for (int k = 0; k < kDaemons; ++k) {
    mesh_options.config_of.push_back(TlsConfigOf(absl::StrCat(folder.path(), "/now/node-", k)));
  }
  DaemonMesh mesh(kDaemons, mesh_options);
  GossipOptions options;
  options.run_id = "rotation";
  options.replicas = kDaemons;
  options.paced = true;
  options.segments = 4;
  options.parameters = 20'000;
  GossipRun run(&mesh, options);

  uint64_t steps = 0;
  const auto step = [&] { return ++steps, run.Step({0, 1, 2}); };
  ASSERT_TRUE(step());
  // The trainers train until each daemon has the new files, and some steps more.
  const auto replace = [&](const Authority& signer, const std::string& trusted) {
    write_all(signer, trusted);
    for (int k = 0; k < kDaemons; ++k) {
      ASSERT_TRUE(Await([&] {
        return step() && CountOf(mesh.daemon(k).Log(), "new TLS files") == generation - 1;
      }));
    }
    for (int more = 0; more < 20; ++more) ASSERT_TRUE(step());
  };
  replace(old_one, both);
  replace(new_one, both);
  replace(new_one, new_one.pair().certificate);
  run.Stop();
  for (int k = 0; k < kDaemons; ++k) {
    const TrainerResult result = run.Result(k);
    EXPECT_EQ(result.exit_code, 0);
    EXPECT_EQ(result.due, steps * options.segments);
    EXPECT_EQ(result.alone, 0u);
    EXPECT_EQ(result.Pulls(Outcome::kArrived), result.due) << result.DescribePulls();
    // Only a call that takes too long may make a daemon silent; that depends on the machine.
    EXPECT_THAT(mesh.daemon(k).Log(),
                Not(ContainsRegex("refuse|a pull from it failed|link broke")));
  }
}

class TwoDaemons : public ::testing::Test {
 protected:
  std::string Path(const std::string& name) const { return folder_.path() + "/" + name; }
  std::unique_ptr<Daemon> Start(const std::string& name,
                                const std::vector<std::string>& arguments) {
    auto daemon = std::make_unique<Daemon>(Path(name), arguments);
    EXPECT_NE(daemon->Address(), "");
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

}  // namespace
}  // namespace weightmesh::tls_test
