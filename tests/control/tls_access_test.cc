// Who may call what: every method with every kind of caller, over real connections.
#include <gmock/gmock.h>
#include <grpcpp/generic/generic_stub.h>
#include <grpcpp/grpcpp.h>
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <openssl/pem.h>
#include <sys/socket.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "absl/strings/match.h"
#include "daemon/control/access/access.h"
#include "daemon/control/base/address.h"
#include "daemon/control/channel/channel.h"
#include "daemon/control/peer/peer_client.h"
#include "daemon/control/server.h"
#include "daemon/control/tls/certificate.h"
#include "daemon/control/tls/handshake.h"
#include "daemon/control/tls/openssl_ptr.h"
#include "tests/control/await.h"
#include "tests/control/fake_mesh.h"
#include "tests/control/samples.h"
#include "tests/testing/certificates.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;
using ::testing::IsSupersetOf;

// Written out here once more, so that a change of access.cc must be meant.
bool MayCall(Role role, const std::string& path) {
  if (absl::StrContains(path, "PeerService")) return role == Role::kPeer;
  for (const char* method :
       {"/Drain", "/Examine", "/Checkpoint", "/Stop", "/Evict", "/Admit", "/Undrain"}) {
    if (absl::EndsWith(path, method)) return role == Role::kOperator;
  }
  return true;
}

std::vector<std::string> AllMethods() {
  std::vector<std::string> paths;
  for (const auto& [path, access] : AccessByMethod()) paths.push_back(path);
  return paths;
}

// Calls a method with an empty message. OK if there is an answer, even one of a stream that goes
// on.
grpc::Status Call(const std::shared_ptr<grpc::Channel>& channel, const std::string& path) {
  grpc::GenericStub stub(channel);
  grpc::ClientContext context;
  context.set_deadline(std::chrono::system_clock::now() + std::chrono::seconds(20));
  grpc::CompletionQueue queue;
  void* tag;
  bool ok;
  const auto call = stub.PrepareCall(&context, path, &queue);
  call->StartCall(nullptr);
  queue.Next(&tag, &ok);
  call->WriteLast(grpc::ByteBuffer(), grpc::WriteOptions(), nullptr);
  queue.Next(&tag, &ok);
  grpc::ByteBuffer answer;
  call->Read(&answer, nullptr);
  queue.Next(&tag, &ok);
  const bool answered = ok;
  if (answered) context.TryCancel();
  grpc::Status status;
  call->Finish(&status, nullptr);
  queue.Next(&tag, &ok);
  return answered ? grpc::Status::OK : status;
}

// Whether the call has reached the service, which may have refused an empty message.
bool IsAllowed(const grpc::Status& status) {
  return status.error_code() != grpc::StatusCode::PERMISSION_DENIED &&
         status.error_code() != grpc::StatusCode::UNAUTHENTICATED &&
         status.error_code() != grpc::StatusCode::UNAVAILABLE &&
         status.error_code() != grpc::StatusCode::DEADLINE_EXCEEDED;
}

class TlsAccess : public ::testing::Test {
 protected:
  void SetUp() override {
    ServerOptions options;
    options.gatekeeper = std::make_shared<Gatekeeper>(testing::Fixed(own_));
    tls_ = Start(options);
    plaintext_ = Start({});
  }
  std::unique_ptr<ControlServer> Start(const ServerOptions& options) {
    auto server = ControlServer::Start("127.0.0.1:0", &source_, &handler_, options);
    EXPECT_TRUE(server.ok()) << server.status();
    return *std::move(server);
  }
  std::shared_ptr<grpc::Channel> Open(const ControlServer& server, const TlsMaterial* tls) {
    return OpenChannel(server.address(), 1 << 20, tls);
  }

  const Authority authority_ = testing::NewAuthority();
  const TlsMaterial own_ = testing::Certify(authority_, Role::kPeer, "node-a");
  testing::FakeMeshSource source_;
  testing::FakePeerHandler handler_;
  std::unique_ptr<ControlServer> tls_;
  std::unique_ptr<ControlServer> plaintext_;
};

TEST_F(TlsAccess, EachRoleMayCallItsMethods) {
  EXPECT_THAT(AllMethods(),
              IsSupersetOf({"/weightmesh.v1.MeshService/Drain", "/weightmesh.v1.PeerService/Sync",
                            "/grpc.health.v1.Health/Check",
                            "/grpc.reflection.v1alpha.ServerReflection/"
                            "ServerReflectionInfo"}));
  for (const Role role : {Role::kPeer, Role::kOperator, Role::kViewer}) {
    const TlsMaterial caller = testing::Certify(authority_, role, "caller");
    const auto channel = Open(*tls_, &caller);
    for (const std::string& path : AllMethods()) {
      const grpc::Status status = Call(channel, path);
      EXPECT_EQ(IsAllowed(status), MayCall(role, path))
          << RoleWord(role) << " calls " << path << ": " << status.error_message();
      if (MayCall(role, path)) continue;
      EXPECT_EQ(status.error_code(), grpc::StatusCode::PERMISSION_DENIED);
      EXPECT_THAT(status.error_message(),
                  AllOf(HasSubstr(std::string(RoleWord(role)) + " caller may not call " + path),
                        HasSubstr("only")));
    }
  }
}

TEST_F(TlsAccess, StrangersReachNothing) {
  using testing::Certify;
  const absl::Time now = absl::Now();
  const ValidTime past{now - absl::Hours(3), now - absl::Hours(2)};
  const ValidTime future{now + absl::Hours(2), now + absl::Hours(3)};
  const Authority other = testing::NewAuthority();
  TlsMaterial of_other = Certify(other, Role::kOperator, "mallory");
  of_other.authority = own_.authority;
  const std::pair<const char*, TlsMaterial> strangers[] = {
      {"wrong authority", of_other},
      {"expired", Certify(authority_, Role::kOperator, "alice", past)},
      {"not valid yet", Certify(authority_, Role::kOperator, "alice", future)}};
  for (const auto& [name, stranger] : strangers) {
    const auto channel = Open(*tls_, &stranger);
    for (const std::string& path : AllMethods()) {
      EXPECT_EQ(Call(channel, path).error_code(), grpc::StatusCode::UNAVAILABLE)
          << name << " calls " << path;
    }
  }
  const auto plain = Open(*tls_, nullptr);
  const auto tls_to_plaintext = Open(*plaintext_, &own_);
  for (const std::string& path : AllMethods()) {
    EXPECT_EQ(Call(plain, path).error_code(), grpc::StatusCode::UNAVAILABLE) << path;
    EXPECT_EQ(Call(tls_to_plaintext, path).error_code(), grpc::StatusCode::UNAVAILABLE) << path;
  }
}

TEST_F(TlsAccess, APlaintextPortAllowsEverything) {
  const auto channel = Open(*plaintext_, nullptr);
  for (const std::string& path : AllMethods()) {
    const grpc::Status status = Call(channel, path);
    EXPECT_TRUE(IsAllowed(status)) << path << ": " << status.error_message();
  }
}

// A certificate of the same domain from the right authority, but of an operator.
TEST_F(TlsAccess, ClientsAcceptOnlyPeersAsDaemons) {
  ServerOptions options;
  Identity fake{Role::kOperator, "alice", "test"};
  const absl::StatusOr<KeyPair> pair = authority_.Sign(fake, testing::ValidNow());
  TlsMaterial material = own_;
  material.certificate = pair->certificate;
  material.private_key = pair->private_key;
  options.gatekeeper = std::make_shared<Gatekeeper>(testing::Fixed(material));
  const auto server = Start(options);
  const TlsMaterial caller = testing::Certify(authority_, Role::kViewer, "bob");
  EXPECT_EQ(Call(Open(*server, &caller), "/weightmesh.v1.MeshService/ListRuns").error_code(),
            grpc::StatusCode::UNAVAILABLE);
}

// A connection by OpenSSL alone.
class RawTls {
 public:
  // Offers at most this version of TLS, and `session` unless that is null.
  RawTls(const std::string& address, int version, const TlsMaterial* own = nullptr,
         SSL_SESSION* session = nullptr)
      : socket_(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0)),
        context_(SSL_CTX_new(TLS_client_method())) {
    sockaddr_in name{};
    name.sin_family = AF_INET;
    name.sin_port = htons(ParseHostPort(address)->port);
    name.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    EXPECT_EQ(connect(socket_, reinterpret_cast<sockaddr*>(&name), sizeof name), 0);
    SSL_CTX_set_max_proto_version(context_.get(), version);
    tls_.reset(SSL_new(context_.get()));
    constexpr unsigned char kHttp2[] = {2, 'h', '2'};
    SSL_set_alpn_protos(tls_.get(), kHttp2, sizeof kHttp2);
    if (own != nullptr) {
      const OpensslPtr<BIO> reader(BIO_new_mem_buf(own->private_key.data(), -1));
      const OpensslPtr<EVP_PKEY> key(
          PEM_read_bio_PrivateKey(reader.get(), nullptr, nullptr, nullptr));
      SSL_use_certificate(tls_.get(), ParseCertificates(own->certificate)->front().get());
      SSL_use_PrivateKey(tls_.get(), key.get());
    }
    if (session != nullptr) SSL_set_session(tls_.get(), session);
    SSL_set_fd(tls_.get(), socket_);
    is_connected_ = SSL_connect(tls_.get()) == 1;
  }
  ~RawTls() { close(socket_); }

  bool is_connected() const { return is_connected_; }
  bool is_resumed() const { return SSL_session_reused(tls_.get()) == 1; }
  // Whether the server goes on after it has seen the certificate.
  bool IsAccepted() {
    char first;
    return SSL_read(tls_.get(), &first, 1) == 1;
  }
  SSL_SESSION* session() { return SSL_get0_session(tls_.get()); }

 private:
  const int socket_;
  const OpensslPtr<SSL_CTX> context_;
  OpensslPtr<SSL> tls_;
  bool is_connected_ = false;
};

TEST_F(TlsAccess, OnlyTls13) {
  const TlsMaterial alice = testing::Certify(authority_, Role::kOperator, "alice");
  EXPECT_TRUE(RawTls(tls_->address(), TLS1_3_VERSION, &alice).is_connected());
  EXPECT_FALSE(RawTls(tls_->address(), TLS1_2_VERSION, &alice).is_connected());
}

// A client may resume an earlier session without showing its certificate again. This must end when
// its authority is no longer trusted.
TEST_F(TlsAccess, ASessionEndsWithTheTrustInItsCertificate) {
  const TemporaryFolder folder;
  testing::WriteTlsFiles(folder.path(), own_);
  const auto own = *OwnCertificate::Open(TlsFilesIn(folder.path()));
  ServerOptions options;
  options.gatekeeper = std::make_shared<Gatekeeper>(own);
  const auto server = Start(options);
  const TlsMaterial alice = testing::Certify(authority_, Role::kOperator, "alice");
  RawTls first(server->address(), TLS1_3_VERSION, &alice);
  ASSERT_TRUE(first.IsAccepted());
  RawTls resumed(server->address(), TLS1_3_VERSION, nullptr, first.session());
  EXPECT_TRUE(resumed.is_resumed());
  EXPECT_TRUE(resumed.IsAccepted());

  testing::WriteTlsFiles(folder.path(),
                         testing::Certify(testing::NewAuthority(), Role::kPeer, "node-a"));
  for (int looks = 1; looks <= 2; ++looks) {
    own->Refresh(absl::Now() + looks * absl::Seconds(1), [](bool, const std::string&) {});
  }
  RawTls late(server->address(), TLS1_3_VERSION, nullptr, first.session());
  EXPECT_FALSE(late.is_resumed());
  EXPECT_FALSE(late.IsAccepted());
}

TEST_F(TlsAccess, AHandshakeTellsWhyThereIsNoConnection) {
  const auto fault = [](const ControlServer& server, const TlsMaterial* own) {
    return TryHandshake(*ParseHostPort(server.address()), own, absl::Seconds(5));
  };
  EXPECT_EQ(fault(*tls_, &own_).fault, HandshakeFault::kNone) << fault(*tls_, &own_).text;
  EXPECT_EQ(fault(*plaintext_, nullptr).fault, HandshakeFault::kNone);
  EXPECT_EQ(fault(*tls_, nullptr).fault, HandshakeFault::kSpeaksTls);
  EXPECT_EQ(fault(*plaintext_, &own_).fault, HandshakeFault::kSpeaksPlaintext);

  TlsMaterial stranger = testing::Certify(testing::NewAuthority(), Role::kPeer, "node-b");
  const HandshakeResult its = fault(*tls_, &stranger);
  EXPECT_EQ(its.fault, HandshakeFault::kItsCertificate);
  EXPECT_THAT(its.text, AllOf(HasSubstr("peer node-a was signed by"), HasSubstr("authority")));
  stranger.authority = own_.authority;
  const HandshakeResult refused = fault(*tls_, &stranger);
  EXPECT_EQ(refused.fault, HandshakeFault::kOwnCertificate);
  EXPECT_THAT(refused.text, HasSubstr("refuses the certificate of peer node-b"));

  tls_->Shutdown(absl::ZeroDuration());
  EXPECT_EQ(fault(*tls_, &own_).fault, HandshakeFault::kNone) << "nobody listens";
}

// The first byte of each connection that TryHandshake makes to a paused daemon. The kernel takes
// the connections, and the daemon looks at these bytes when it goes on.
std::string FirstBytesAtAPausedDaemon(const TlsMaterial* own) {
  const int port = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
  sockaddr_in address{};
  address.sin_family = AF_INET;
  address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  socklen_t size = sizeof address;
  EXPECT_EQ(bind(port, reinterpret_cast<sockaddr*>(&address), size), 0);
  EXPECT_EQ(listen(port, 8), 0);
  EXPECT_EQ(getsockname(port, reinterpret_cast<sockaddr*>(&address), &size), 0);
  const HostPort paused{"127.0.0.1", ntohs(address.sin_port)};
  EXPECT_EQ(TryHandshake(paused, own, absl::Milliseconds(200)).text, "");
  std::string first_bytes;
  for (int caller; (caller = accept(port, nullptr, nullptr)) >= 0; close(caller)) {
    char first = 0;
    if (recv(caller, &first, 1, 0) == 1) first_bytes += first;
  }
  close(port);
  return first_bytes;
}

TEST_F(TlsAccess, APausedDaemonHearsOnlyTheProtocolOfItsMesh) {
  EXPECT_EQ(FirstBytesAtAPausedDaemon(nullptr), "P") << "the preface of HTTP/2";
  EXPECT_EQ(FirstBytesAtAPausedDaemon(&own_), "\x16") << "a TLS handshake";
}

absl::StatusOr<NodeInfo> Probe(PeerClient* client, const std::string& address) {
  return testing::Await<NodeInfo>([&](auto done) {
    client->Probe(address, testing::SampleNode(0), absl::Seconds(15), std::move(done));
  });
}

// The other daemon takes part with the certificate of another node.
TEST_F(TlsAccess, ACertificateMustFitItsNode) {
  const auto client_of = [this](const char* name) {
    PeerClientOptions options;
    options.gatekeeper = std::make_shared<Gatekeeper>(
        testing::Fixed(testing::Certify(authority_, Role::kPeer, name)));
    return std::make_unique<PeerClient>(options);
  };
  const auto b = client_of("node-b");
  EXPECT_TRUE(Probe(b.get(), tls_->address()).ok());
  const auto impostor = client_of("node-c");
  const auto refused = Probe(impostor.get(), tls_->address());
  EXPECT_TRUE(absl::IsPermissionDenied(refused.status())) << refused.status();
}

// Both daemons get a new authority in three steps, as deploy/docs/tls.md says, while one calls the
// other without a pause.
TEST_F(TlsAccess, AnAuthorityIsReplacedWithoutAFailedCall) {
  const TemporaryFolder folder;
  const Authority next = testing::NewAuthority();
  struct Daemon {
    std::string name;
    std::shared_ptr<OwnCertificate> own;
  };
  std::vector<Daemon> daemons;
  const auto write = [&](const std::string& name, const Authority& signer,
                         const std::string& trusted) {
    TlsMaterial material = testing::Certify(signer, Role::kPeer, name);
    material.authority = trusted;
    testing::WriteTlsFiles(folder.path() + "/" + name, material);
  };
  const std::string old_one = authority_.pair().certificate;
  const std::string new_one = next.pair().certificate;
  for (const char* name : {"node-a", "node-b"}) {
    write(name, authority_, old_one);
    daemons.push_back({name, *OwnCertificate::Open(TlsFilesIn(folder.path() + "/" + name))});
  }
  ServerOptions server_options;
  server_options.gatekeeper = std::make_shared<Gatekeeper>(daemons[0].own);
  const auto server = Start(server_options);
  PeerClientOptions client_options;
  client_options.gatekeeper = std::make_shared<Gatekeeper>(daemons[1].own);
  PeerClient client(client_options);

  std::atomic<bool> stop = false;
  std::atomic<int> calls = 0;
  std::thread caller([&] {
    while (!stop) {
      const auto answer = Probe(&client, server->address());
      EXPECT_TRUE(answer.ok()) << answer.status();
      ++calls;
    }
  });
  absl::Time now = absl::Now();
  const auto replace = [&](const Authority& signer, const std::string& trusted) {
    for (const Daemon& daemon : daemons) {
      const auto before = daemon.own->Get();
      write(daemon.name, signer, trusted);
      for (int looks = 0; looks < 2; ++looks) {
        daemon.own->Refresh(now += absl::Seconds(1), [](bool, const std::string&) {});
      }
      EXPECT_NE(daemon.own->Get(), before);
      const int seen = calls;
      while (calls < seen + 20) std::this_thread::yield();
    }
  };
  replace(authority_, old_one + new_one);
  replace(next, old_one + new_one);
  replace(next, new_one);
  stop = true;
  caller.join();
  // The former certificate has no value any more.
  const TlsMaterial former = testing::Certify(authority_, Role::kViewer, "bob");
  EXPECT_EQ(Call(Open(*server, &former), "/weightmesh.v1.MeshService/ListRuns").error_code(),
            grpc::StatusCode::UNAVAILABLE);
}

}  // namespace
}  // namespace weightmesh
