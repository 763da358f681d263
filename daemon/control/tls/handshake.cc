// A TLS handshake by OpenSSL.
#include "daemon/control/tls/handshake.h"

#include <netdb.h>
#include <netinet/in.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <pthread.h>
#include <signal.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <unistd.h>

#include <cerrno>
#include <ctime>
#include <utility>

#include "absl/strings/str_cat.h"
#include "absl/time/clock.h"
#include "daemon/control/tls/certificate.h"

namespace weightmesh {
namespace {

constexpr absl::Duration kSecondTryAfter = absl::Milliseconds(200);

// OpenSSL writes to sockets without MSG_NOSIGNAL. This keeps SIGPIPE from the process.
class NoSigpipe {
 public:
  NoSigpipe() {
    sigemptyset(&sigpipe_);
    sigaddset(&sigpipe_, SIGPIPE);
    pthread_sigmask(SIG_BLOCK, &sigpipe_, &before_);
  }
  ~NoSigpipe() {
    if (sigismember(&before_, SIGPIPE) == 1) return;
    const timespec at_once{};
    while (sigtimedwait(&sigpipe_, nullptr, &at_once) > 0) {
    }
    pthread_sigmask(SIG_SETMASK, &before_, nullptr);
  }
  NoSigpipe(const NoSigpipe&) = delete;
  NoSigpipe& operator=(const NoSigpipe&) = delete;

 private:
  sigset_t sigpipe_;
  sigset_t before_;
};

class Socket {
 public:
  // Connects to the first address of the host that accepts.
  Socket(const HostPort& address, absl::Duration timeout) {
    const absl::StatusOr<AddressList> list = ResolveAddress(address);
    if (!list.ok()) return;
    const timeval limit = absl::ToTimeval(timeout);
    for (const addrinfo* one = list->get(); one != nullptr && !is_connected_; one = one->ai_next) {
      Close();
      descriptor_ = socket(one->ai_family, one->ai_socktype | SOCK_CLOEXEC, 0);
      setsockopt(descriptor_, SOL_SOCKET, SO_RCVTIMEO, &limit, sizeof limit);
      setsockopt(descriptor_, SOL_SOCKET, SO_SNDTIMEO, &limit, sizeof limit);
      is_connected_ = connect(descriptor_, one->ai_addr, one->ai_addrlen) == 0;
      error_ = errno;
    }
  }
  ~Socket() { Close(); }
  Socket(const Socket&) = delete;
  Socket& operator=(const Socket&) = delete;

  bool is_connected() const { return is_connected_; }
  int error() const { return error_; }  // why it is not connected
  int descriptor() const { return descriptor_; }

 private:
  void Close() {
    if (descriptor_ >= 0) close(std::exchange(descriptor_, -1));
  }

  int descriptor_ = -1;
  bool is_connected_ = false;
  int error_ = ENOENT;
};

// Whether the port turns down a plaintext gRPC caller, as a port with TLS does. A plaintext port
// answers with its HTTP/2 settings instead. Silence proves nothing: the daemon there may be paused
// or overloaded, and a pause of this process interrupts the wait, too.
bool RejectsPlaintext(int connection) {
  constexpr char kPreface[] = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0";
  constexpr size_t kFrameTypeAt = 3;
  constexpr char kSettings = 4;
  char frame[kFrameTypeAt + 1];
  if (send(connection, kPreface, sizeof kPreface, MSG_NOSIGNAL) != sizeof kPreface) return false;
  const ssize_t got = recv(connection, frame, sizeof frame, MSG_WAITALL);
  if (got < 0) return errno == ECONNRESET;
  return got == 0 || (got == sizeof frame && frame[kFrameTypeAt] != kSettings);
}

void ShowCertificate(const TlsMaterial& own, SSL* connection) {
  const absl::StatusOr<CertificateList> chain = ParseCertificates(own.certificate);
  if (!chain.ok()) return;
  SSL_use_certificate(connection, chain->front().get());
  for (size_t k = 1; k < chain->size(); ++k) SSL_add1_chain_cert(connection, (*chain)[k].get());
  const OpensslPtr<BIO> reader(
      BIO_new_mem_buf(own.private_key.data(), static_cast<int>(own.private_key.size())));
  const OpensslPtr<EVP_PKEY> key(PEM_read_bio_PrivateKey(reader.get(), nullptr, nullptr, nullptr));
  SSL_use_PrivateKey(connection, key.get());
}

// Checks the daemon's certificate as this side does.
absl::StatusOr<Identity> CheckShown(SSL* connection, const TlsMaterial& own) {
  CertificateList chain;
  const STACK_OF(X509)* const shown = SSL_get_peer_cert_chain(connection);
  for (int k = 0; k < sk_X509_num(shown); ++k) {
    X509* const one = sk_X509_value(shown, k);
    X509_up_ref(one);
    chain.emplace_back(one);
  }
  const absl::StatusOr<CertificateList> authorities = ParseCertificates(own.authority);
  if (chain.empty() || !authorities.ok()) return absl::UnauthenticatedError("it has none");
  const absl::Status good = CheckChain(chain, *authorities, Use::kAcceptConnections, absl::Now());
  if (!good.ok()) return good;
  const absl::StatusOr<Identity> identity = IdentityOf(*chain.front());
  if (!identity.ok()) return identity.status();
  if (identity->role == Role::kPeer && identity->domain == own.identity.domain) return identity;
  return absl::UnauthenticatedError(
      absl::StrCat("it is of ", Describe(*identity), " in trust domain \"", identity->domain,
                   "\", not of a peer in \"", own.identity.domain, "\""));
}

// A refused certificate shows only now: in TLS 1.3 the client ends its handshake first. A daemon
// that accepts it sends its HTTP/2 settings. Otherwise it closes the connection.
bool IsRefused(SSL* connection) {
  char first;
  const int got = SSL_read(connection, &first, 1);
  const int error = got > 0 ? SSL_ERROR_NONE : SSL_get_error(connection, got);
  return error == SSL_ERROR_SSL || error == SSL_ERROR_ZERO_RETURN ||
         (error == SSL_ERROR_SYSCALL && errno != EAGAIN);
}

HandshakeResult Judge(SSL* connection, const TlsMaterial* own) {
  ERR_clear_error();
  errno = 0;
  const bool speaks_tls = SSL_connect(connection) == 1;
  const int cause = errno != 0 ? errno : EPROTO;
  const unsigned long error = ERR_peek_error();
  if (!speaks_tls) {
    const bool is_plaintext =
        ERR_GET_LIB(error) == ERR_LIB_SSL && ERR_GET_REASON(error) == SSL_R_WRONG_VERSION_NUMBER;
    if (own == nullptr || !is_plaintext) return {HandshakeFault::kNone, "", cause != EAGAIN, cause};
    return {
        HandshakeFault::kSpeaksPlaintext,
        "speaks plaintext, and this side TLS; all daemons of a mesh need certificates, or none"};
  }
  if (own == nullptr) {
    return {
        HandshakeFault::kSpeaksTls,
        "speaks TLS, and this side plaintext; give this side a certificate of the mesh (--tls), "
        "or its token (--token-file)"};
  }
  const absl::StatusOr<Identity> shown = CheckShown(connection, *own);
  if (!shown.ok()) {
    return {HandshakeFault::kItsCertificate,
            absl::StrCat("has a certificate that is refused: ", shown.status().message())};
  }
  if (!IsRefused(connection))
    return {.text = "", .name = shown->name, .own_host = OwnEndOf(SSL_get_fd(connection)).host};
  return {
      HandshakeFault::kOwnCertificate,
      absl::StrCat("refuses the certificate of ", Describe(own->identity),
                   ": its authority file lacks the authority, or its clock is wrong. The log of "
                   "that daemon says which")};
}

HandshakeResult ShakeHands(const HostPort& address, const TlsMaterial* own, absl::Duration timeout,
                           const std::function<bool(int)>& prepare) {
  const Socket socket(address, timeout);
  if (!socket.is_connected() || (prepare != nullptr && !prepare(socket.descriptor())))
    return {HandshakeFault::kNone, "", /*is_closed=*/true, socket.error()};
  const OpensslPtr<SSL_CTX> context(SSL_CTX_new(TLS_client_method()));
  SSL_CTX_set_min_proto_version(context.get(), TLS1_3_VERSION);
  const OpensslPtr<SSL> connection(SSL_new(context.get()));
  constexpr unsigned char kHttp2[] = {2, 'h', '2'};
  SSL_set_alpn_protos(connection.get(), kHttp2, sizeof kHttp2);
  SSL_set_fd(connection.get(), socket.descriptor());
  if (own != nullptr) ShowCertificate(*own, connection.get());
  const HandshakeResult result = Judge(connection.get(), own);
  ERR_clear_error();
  return result;
}

}  // namespace

HandshakeResult TryHandshake(const HostPort& address, const TlsMaterial* own,
                             absl::Duration timeout, const std::function<bool(int)>& prepare) {
  const NoSigpipe guard;
  if (own == nullptr) {
    const Socket plain(address, timeout);
    if (!plain.is_connected()) return {HandshakeFault::kNone, "", /*is_closed=*/true};
    // A plaintext daemon would take the handshake for a caller with TLS, and warn of it.
    if (!RejectsPlaintext(plain.descriptor())) return {};
  }
  HandshakeResult result = ShakeHands(address, own, timeout, prepare);
  if (result.fault != HandshakeFault::kOwnCertificate) return result;
  // A daemon that ends closes the connection, too. But it does not accept a second one.
  absl::SleepFor(kSecondTryAfter);
  return ShakeHands(address, own, timeout, prepare);
}

}  // namespace weightmesh
