// Finds out why a daemon cannot be reached over TLS or plaintext. gRPC says only that the
// connection was closed. Any thread; blocks.
#pragma once

#include <functional>
#include <string>

#include "absl/time/time.h"
#include "daemon/control/base/address.h"
#include "daemon/control/tls/tls_files.h"

namespace weightmesh {

enum class HandshakeFault {
  kNone,             // it may be dead, or slow
  kSpeaksTls,        // and this side plaintext
  kSpeaksPlaintext,  // and this side TLS
  kItsCertificate,   // this side refuses it
  kOwnCertificate,   // the daemon refuses it
};

struct HandshakeResult {
  HandshakeFault fault = HandshakeFault::kNone;
  std::string text;  // the cause and the cure, after "the daemon at ADDRESS "; empty for kNone
  bool is_closed = false;  // no connection was made, or the port has closed it at once
  // With a certificate: the errno with which the handshake has failed for no fault of either side.
  // It is ENOENT if the host's name is not found.
  int error = 0;
  // After a success: the name in the daemon's certificate, and this side's address.
  std::string name = {};
  std::string own_host = {};
};

// Connects to `address` and tries a handshake with `own`, or for a side without TLS with null. Each
// step takes at most `timeout`. `prepare` gets the connected socket first, as for a proxy, and
// returns whether to go on.
HandshakeResult TryHandshake(const HostPort& address, const TlsMaterial* own,
                             absl::Duration timeout,
                             const std::function<bool(int socket)>& prepare = nullptr);

}  // namespace weightmesh
