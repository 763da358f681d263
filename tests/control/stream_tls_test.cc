// Runs the transports' conformance suite on the gRPC stream transport with TLS, on loopback.
// Further tests cover a wrong certificate, a renewed one, and an authority that is no longer
// trusted.
//
// A *pipe* is one bidirectional gRPC call that carries frames between two daemons, and a *pull* is
// a request for a peer's data. The Gatekeeper holds a daemon's certificate, and judges those of its
// peers.
#include <gmock/gmock.h>

#include "tests/control/stream_daemon.h"
#include "tests/testing/certificates.h"
#include "tests/testing/temporary_folder.h"
#include "tests/transport/transport_node.h"

namespace weightmesh {
namespace {

using ::testing::HasSubstr;

std::shared_ptr<Gatekeeper> GatekeeperOf(const Authority& authority, const std::string& name) {
  return std::make_shared<Gatekeeper>(
      testing::Fixed(testing::Certify(authority, Role::kPeer, name)));
}

// All nodes get one certificate name, because the suite restarts a node with a new transport.
TransportFactory NewTlsNetwork() {
  return [nodes = std::make_shared<NodesByAddress>(),
          authority =
              std::make_shared<Authority>(testing::NewAuthority())](const TransportLimits& limits) {
    return std::make_unique<StreamDaemon>(nodes, GatekeeperOf(*authority, "node"), limits);
  };
}

INSTANTIATE_TEST_SUITE_P(Tls, TransportConformance,
                         ::testing::Values(TransportKind{
                             .name = "tls", .new_network = NewTlsNetwork, .links_to_itself = true}),
                         [](const auto& info) { return info.param.name; });

class TlsStream : public ::testing::Test {
 protected:
  std::unique_ptr<Transport> Make(const std::shared_ptr<Gatekeeper>& gatekeeper) {
    return std::make_unique<StreamDaemon>(nodes_, gatekeeper);
  }
  static void ExpectLands(TransportNode& reader, TransportNode& source, size_t nth) {
    const RequestId pull = reader.Pull(source, reader.Allocate(1000));
    source.Send(source.WaitForRequest(nth), source.AllocatePattern(1000, nth));
    EXPECT_EQ(reader.WaitForEnd(pull), PullEnd::kLanded);
  }
  // Replaces the certificate's files, and lets `own` reload them. Refresh takes new files only once
  // they have stayed unchanged between two calls.
  void Renew(OwnCertificate* own, const TlsMaterial& material) {
    testing::WriteTlsFiles(folder_.path(), material);
    for (int k = 0; k < 2; ++k) own->Refresh(absl::Now(), [](bool, const std::string&) {});
    ASSERT_EQ(own->Get()->certificate, material.certificate);
  }
  std::shared_ptr<OwnCertificate> FromFiles(const std::string& name) {
    testing::WriteTlsFiles(folder_.path(), testing::Certify(authority_, Role::kPeer, name));
    return *OwnCertificate::Open(TlsFilesIn(folder_.path()));
  }

  const TemporaryFolder folder_;
  const Authority authority_ = testing::NewAuthority();
  const std::shared_ptr<NodesByAddress> nodes_ = std::make_shared<NodesByAddress>();
};

// Each frame carries a *token*, a secret that identifies its link. The impostor has the reader's
// node id and tokens, and a valid certificate with another name.
TEST_F(TlsStream, TheTokenOfANodeIsNoUseWithAnotherCertificate) {
  TransportNode source(2, Make(GatekeeperOf(authority_, "source")));
  TransportNode reader(1, Make(GatekeeperOf(authority_, "reader")));
  TransportNode impostor(1, Make(GatekeeperOf(authority_, "impostor")));
  source.transport().Connect({.node = reader.id(),
                              .address = reader.transport().address(),
                              .send_token = 0x12,
                              .receive_token = 0x21});
  reader.transport().Connect({.node = source.id(),
                              .address = source.transport().address(),
                              .send_token = 0x21,
                              .receive_token = 0x12});
  ExpectLands(reader, source, 0);
  EXPECT_TRUE(reader.transport().Paths()[0].encrypted);

  nodes_->Learn({reader.id(), impostor.transport().address()});
  impostor.transport().Connect({.node = source.id(),
                                .address = source.transport().address(),
                                .send_token = 0x21,
                                .receive_token = 0x12});
  EXPECT_EQ(impostor.WaitForEnd(impostor.Pull(source, impostor.Allocate(10))), PullEnd::kFailed);
  ASSERT_TRUE(impostor.sink().WaitFor([](auto& sink) { return !sink.links_down.empty(); }));
  EXPECT_THAT(impostor.transport().Paths()[0].reason, HasSubstr("is of peer impostor"));
  source.Stop();
  EXPECT_EQ(source.sink().requests.size(), 1U);
}

TEST_F(TlsStream, ARenewedCertificateLosesNoPull) {
  const std::shared_ptr<OwnCertificate> own = FromFiles("reader");
  TransportNode reader(1, Make(std::make_shared<Gatekeeper>(own)));
  TransportNode source(2, Make(GatekeeperOf(authority_, "source")));
  Link(reader, source);
  const RequestId open = reader.Pull(source, reader.Allocate(1000));
  const PullRequest waiting = source.WaitForRequest(0);
  Renew(own.get(), testing::Certify(authority_, Role::kPeer, "reader"));
  ExpectLands(reader, source, 1);
  source.Send(waiting, source.AllocatePattern(1000, 1));
  EXPECT_EQ(reader.WaitForEnd(open), PullEnd::kLanded);
  EXPECT_EQ(static_cast<StreamDaemon&>(reader.transport()).pipes_dialed, 2);
}

TEST_F(TlsStream, AnOpenPipeGetsNothingOnceItsAuthorityIsNotTrusted) {
  const std::shared_ptr<OwnCertificate> own = FromFiles("source");
  TransportNode source(2, Make(std::make_shared<Gatekeeper>(own)));
  TransportNode reader(1, Make(GatekeeperOf(authority_, "reader")));
  Link(reader, source);
  ExpectLands(reader, source, 0);
  Renew(own.get(), testing::Certify(testing::NewAuthority(), Role::kPeer, "source"));
  EXPECT_EQ(reader.WaitForEnd(reader.Pull(source, reader.Allocate(10))), PullEnd::kFailed);
  source.Stop();
  EXPECT_EQ(source.sink().requests.size(), 1U);
}

}  // namespace
}  // namespace weightmesh
