// Identities, certificates and their files: what is accepted, and what the errors say.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <openssl/crypto.h>
#include <openssl/pem.h>

#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <string>
#include <utility>
#include <vector>

#include "daemon/control/access/access.h"
#include "daemon/control/access/gatekeeper.h"
#include "daemon/control/tls/certificate.h"
#include "daemon/control/tls/identity.h"
#include "daemon/control/tls/own_certificate.h"
#include "daemon/control/tls/tls_files.h"
#include "tests/testing/certificates.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::AllOf;
using ::testing::ElementsAre;
using ::testing::HasSubstr;
using ::testing::IsEmpty;

std::string MessageOf(const absl::Status& status) { return std::string(status.message()); }

TEST(Identity, ComesFromASpiffeIdOrACommonName) {
  const auto peer = ParseSpiffeId("spiffe://example.org/peer/node-a.b_1");
  ASSERT_TRUE(peer.ok()) << peer.status();
  EXPECT_EQ(*peer, (Identity{Role::kPeer, "node-a.b_1", "example.org"}));
  EXPECT_EQ(SpiffeId(*peer), "spiffe://example.org/peer/node-a.b_1");
  const auto operators = ParseSpiffeId("spiffe://example.org/operator/team/alice");
  ASSERT_TRUE(operators.ok()) << operators.status();
  EXPECT_EQ(Describe(*operators), "operator team/alice");
  const auto viewer = ParseCommonName("viewer:grafana");
  ASSERT_TRUE(viewer.ok()) << viewer.status();
  EXPECT_EQ(*viewer, (Identity{Role::kViewer, "grafana", ""}));
}

TEST(Identity, NothingElseGivesARole) {
  for (const char* id :
       {"", "spiffe://", "spiffe://d", "spiffe://d/peer", "spiffe://d/peer/", "spiffe:///peer/a",
        "spiffe://d/root/a", "spiffe://d/ns/x/sa/peer", "https://d/peer/a", "spiffe://d/peer/a b",
        "spiffe://d/peer/..", "spiffe://d/peer/a//b", "spiffe://d/peer/a?x", "SPIFFE://d/peer/a"}) {
    EXPECT_FALSE(ParseSpiffeId(id).ok()) << id;
  }
  EXPECT_FALSE(ParseSpiffeId(std::string("spiffe://d/peer/a\0b", 19)).ok());
  for (const char* name : {"", "peer", "peer:", ":a", "node-a", "peer:a b", "peer/a", "Peer:a"}) {
    EXPECT_FALSE(ParseCommonName(name).ok()) << name;
  }
  EXPECT_THAT(MessageOf(ParseSpiffeId("spiffe://d/ns/x").status()),
              AllOf(HasSubstr("spiffe://d/ns/x"), HasSubstr("spiffe://DOMAIN/ROLE/NAME")));
}

// gRPC's threads outlive main, and crash if they end while OpenSSL frees its state.
TEST(OpenSslDeathTest, IsNotCleanedUpAtExit) {
  const auto exit_after_using_openssl = [] {
    OPENSSL_init_crypto(OPENSSL_INIT_LOAD_CRYPTO_STRINGS, nullptr);
    OPENSSL_atexit([] { std::_Exit(1); });  // only the cleanup calls this
    std::exit(0);
  };
  EXPECT_EXIT(exit_after_using_openssl(), ::testing::ExitedWithCode(0), "");
}

class Files : public ::testing::Test {
 protected:
  std::string Error(absl::Time now = absl::Now()) {
    return MessageOf(ReadTlsFiles(TlsFilesIn(folder_.path()), now).status());
  }
  void Write(const TlsMaterial& material) { testing::WriteTlsFiles(folder_.path(), material); }

  const TemporaryFolder folder_;
  const Authority authority_ = testing::NewAuthority();
  const TlsMaterial good_ = testing::Certify(authority_, Role::kPeer, "node-a");
};

TEST_F(Files, AreReadAsTheyWereMade) {
  Write(good_);
  const auto read = ReadTlsFiles(TlsFilesIn(folder_.path()), absl::Now());
  ASSERT_TRUE(read.ok()) << read.status();
  EXPECT_EQ(read->identity, good_.identity);
  EXPECT_EQ(read->certificate, good_.certificate);
  EXPECT_EQ(read->private_key, good_.private_key);
}

// Each error names the file, the cause and the cure.
TEST_F(Files, ErrorsNameTheCauseAndTheCure) {
  EXPECT_THAT(Error(), AllOf(HasSubstr("certificate.pem"), HasSubstr("No such file"),
                             HasSubstr("certificates new")));
  Write(good_);
  EXPECT_THAT(Error(absl::Now() + absl::Hours(2)),
              AllOf(HasSubstr("peer node-a expired on 20"), HasSubstr("make a new one"),
                    HasSubstr("clock")));
  EXPECT_THAT(Error(absl::Now() - absl::Hours(2)),
              AllOf(HasSubstr("valid only from"), HasSubstr("set the clock")));

  TlsMaterial wrong = good_;
  wrong.private_key = testing::Certify(authority_, Role::kPeer, "node-a").private_key;
  Write(wrong);
  EXPECT_THAT(Error(), AllOf(HasSubstr("private_key.pem: it does not fit"), HasSubstr("one pair")));
  wrong.private_key = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nMIG=\n";
  Write(wrong);
  EXPECT_THAT(Error(), AllOf(HasSubstr("private_key.pem"), HasSubstr("no whole private key")));

  wrong = good_;
  wrong.authority = testing::NewAuthority().pair().certificate;
  Write(wrong);
  EXPECT_THAT(Error(), AllOf(HasSubstr("was signed by"), HasSubstr("authority file")));
  wrong.authority = "";
  Write(wrong);
  EXPECT_THAT(Error(), AllOf(HasSubstr("authority.pem"), HasSubstr("no certificate")));
  // A file that is half written.
  wrong.authority = good_.authority + good_.authority.substr(0, 300);
  Write(wrong);
  EXPECT_THAT(Error(), AllOf(HasSubstr("authority.pem"), HasSubstr("certificate 2"),
                             HasSubstr("incomplete")));
}

TEST_F(Files, MayHoldAnIntermediateAuthorityAndOtherText) {
  TlsMaterial with_text = good_;
  with_text.certificate = "subject=node-a\n" + good_.certificate + "\n\n" + good_.authority;
  with_text.authority =
      "# old\n" + testing::NewAuthority().pair().certificate + "# new\n" + good_.authority;
  Write(with_text);
  EXPECT_EQ(Error(), "");
}

// The certificate of `authority` with another end, and the same name and key.
std::string Renew(const Authority& authority, absl::Time until) {
  const absl::StatusOr<CertificateList> list = ParseCertificates(authority.pair().certificate);
  X509* const certificate = list->front().get();
  const OpensslPtr<BIO> reader(BIO_new_mem_buf(authority.pair().private_key.data(), -1));
  const OpensslPtr<EVP_PKEY> key(PEM_read_bio_PrivateKey(reader.get(), nullptr, nullptr, nullptr));
  ASN1_TIME_set(X509_getm_notAfter(certificate), absl::ToTimeT(until));
  EXPECT_GT(X509_sign(certificate, key.get(), EVP_sha256()), 0);
  return ToPem(*list);
}

// Operators often renew an authority and keep the expired certificate beside the new one.
TEST_F(Files, MayHoldTheExpiredCertificateOfARenewedAuthority) {
  const std::string expired = Renew(authority_, absl::Now() - absl::Minutes(1));
  const std::string renewed = Renew(authority_, absl::Now() + absl::Hours(5));
  TlsMaterial material = good_;
  material.authority = expired + renewed;
  Write(material);
  EXPECT_EQ(Error(), "");
  material.authority = renewed + expired;
  Write(material);
  EXPECT_EQ(Error(), "");
  material.authority = expired;
  Write(material);
  EXPECT_THAT(Error(), AllOf(HasSubstr("weightmesh authority"), HasSubstr("expired on")));
}

class Reload : public Files {
 protected:
  void SetUp() override {
    Write(good_);
    auto opened = OwnCertificate::Open(TlsFilesIn(folder_.path()));
    ASSERT_TRUE(opened.ok()) << opened.status();
    own_ = *opened;
    Look();
    Look();
  }
  void Look(absl::Duration later = absl::Seconds(1)) {
    now_ += later;
    own_->Refresh(now_, [this](bool, const std::string& text) { reports_.push_back(text); });
  }

  std::shared_ptr<OwnCertificate> own_;
  absl::Time now_ = absl::Now();
  std::vector<std::string> reports_;
};

TEST_F(Reload, TakesOverWholeSetsOnly) {
  const auto first = own_->Get();
  const TlsMaterial next = testing::Certify(authority_, Role::kPeer, "node-a");
  std::ofstream(TlsFilesIn(folder_.path()).certificate) << next.certificate;
  for (int k = 0; k < 5; ++k) Look();
  EXPECT_EQ(own_->Get(), first) << "the key does not fit yet";
  EXPECT_THAT(reports_, IsEmpty()) << "the operator may still copy the key";
  std::ofstream(TlsFilesIn(folder_.path()).private_key) << next.private_key;
  Look();
  EXPECT_EQ(own_->Get(), first) << "the file may not be complete yet";
  Look();
  EXPECT_EQ(own_->Get()->certificate, next.certificate);
  EXPECT_EQ(own_->Get()->private_key, next.private_key);
  EXPECT_THAT(reports_, ElementsAre(HasSubstr("new TLS files: peer node-a")));
}

TEST_F(Reload, ReportsFilesThatStayWrongOnce) {
  const auto first = own_->Get();
  std::filesystem::remove(TlsFilesIn(folder_.path()).private_key);
  for (int k = 0; k < 30; ++k) Look();
  EXPECT_EQ(own_->Get(), first);
  EXPECT_THAT(reports_, ElementsAre(AllOf(HasSubstr("not used"), HasSubstr("private_key.pem"),
                                          HasSubstr("stays in use"))));
  Write(good_);
  Look();
  Look();
  EXPECT_EQ(reports_.size(), 1u) << "these are the files in use";
}

TEST_F(Reload, WarnsBeforeTheEnd) {
  Look(absl::Minutes(40));
  EXPECT_THAT(reports_, IsEmpty());
  Look(absl::Minutes(10));
  Look();
  EXPECT_THAT(reports_, ElementsAre(AllOf(HasSubstr("expires on"), HasSubstr("put a new one"))));
}

TEST_F(Reload, FollowsALinkToAFolder) {
  const TlsMaterial next = testing::Certify(authority_, Role::kPeer, "node-a");
  const std::string link = folder_.path() + "/current";
  testing::WriteTlsFiles(folder_.path() + "/1", good_);
  testing::WriteTlsFiles(folder_.path() + "/2", next);
  std::filesystem::create_symlink("1", link);
  own_ = *OwnCertificate::Open(TlsFilesIn(link));
  Look();
  Look();
  std::filesystem::create_symlink("2", link + ".new");
  std::filesystem::rename(link + ".new", link);
  Look();
  Look();
  EXPECT_EQ(own_->Get()->certificate, next.certificate);
}

ShownCertificate Shown(const TlsMaterial& material) { return {material.certificate, ""}; }

class Gate : public ::testing::Test {
 protected:
  const Authority authority_ = testing::NewAuthority();
  Gatekeeper gatekeeper_{testing::Fixed(testing::Certify(authority_, Role::kPeer, "node-a"))};
  const absl::Time now_ = absl::Now();
};

// The handshake checks certificates, too. But a connection may live longer than a certificate.
TEST_F(Gate, RefusesCertificatesThatHaveExpiredMeanwhile) {
  const TlsMaterial alice = testing::Certify(authority_, Role::kOperator, "alice");
  ASSERT_TRUE(gatekeeper_.Identify(Shown(alice), now_).ok());
  const auto later = gatekeeper_.Identify(Shown(alice), now_ + absl::Hours(2));
  EXPECT_TRUE(absl::IsUnauthenticated(later.status())) << later.status();
  EXPECT_THAT(MessageOf(later.status()), HasSubstr("operator alice expired on"));
}

TEST_F(Gate, RefusesOtherAuthoritiesAndOtherDomains) {
  const auto stranger = gatekeeper_.Identify(
      Shown(testing::Certify(testing::NewAuthority(), Role::kPeer, "node-a")), now_);
  EXPECT_THAT(MessageOf(stranger.status()), HasSubstr("was signed by"));
  const auto foreign = gatekeeper_.Identify(
      Shown(testing::Certify(authority_, Role::kPeer, "node-a", testing::ValidNow(), "staging")),
      now_);
  EXPECT_THAT(MessageOf(foreign.status()),
              AllOf(HasSubstr("trust domain staging"), HasSubstr("trust domain test")));
  EXPECT_TRUE(absl::IsUnauthenticated(gatekeeper_.Identify({"", ""}, now_).status()));
}

TEST_F(Gate, ANodeKeepsItsName) {
  const NodeId node{1, 2};
  const ShownCertificate b = Shown(testing::Certify(authority_, Role::kPeer, "node-b"));
  const ShownCertificate c = Shown(testing::Certify(authority_, Role::kPeer, "node-c"));
  EXPECT_TRUE(gatekeeper_.CheckNode(b, node, now_).ok());
  const absl::Status other = gatekeeper_.CheckNode(c, node, now_ + absl::Seconds(1));
  EXPECT_TRUE(absl::IsPermissionDenied(other)) << other;
  EXPECT_THAT(MessageOf(other), AllOf(HasSubstr("peer node-b"), HasSubstr("peer node-c"),
                                      HasSubstr("state directory of its own")));
  EXPECT_TRUE(gatekeeper_.CheckNode(c, NodeId{1, 3}, now_).ok());
  EXPECT_FALSE(gatekeeper_.CheckNode(c, node, now_ + absl::Minutes(5)).ok());
  // A new certificate may give a node a new name, when its former process has ended.
  gatekeeper_.ReleaseName(node);
  EXPECT_TRUE(gatekeeper_.CheckNode(c, node, now_).ok());
}

TEST_F(Gate, RefusesUnknownMethods) {
  const ShownCertificate alice = Shown(testing::Certify(authority_, Role::kOperator, "alice"));
  EXPECT_TRUE(gatekeeper_.CheckCall(alice, "/weightmesh.v1.MeshService/Drain", now_).ok());
  EXPECT_FALSE(gatekeeper_.CheckCall(alice, "/weightmesh.v1.MeshService/Drai", now_).ok());
  EXPECT_FALSE(gatekeeper_.CheckCall(alice, "", now_).ok());
}

}  // namespace
}  // namespace weightmesh
