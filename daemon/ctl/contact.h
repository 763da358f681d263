// `weightmeshctl contact`, by which the launcher finds out why a machine cannot join its job. The
// local daemon only knows that it got no answer. A TLS handshake tells apart a closed port, a
// firewall, a proxy's refusal and a wrong token.
#pragma once

#include <string>

#include "absl/time/time.h"
#include "daemon/control/base/address.h"
#include "daemon/control/tls/tls_files.h"

namespace weightmesh::ctl {

// Connects directly, and through the proxy of https_proxy only if that fails. Returns a JSON
// object:
//
//   problem    the cause and the fix; empty if the daemon at `member` has our token
//   is_final   trying again will not help
//   is_closed  the machine answers, but nothing listens on the port
//   own_host   the local address of a direct connection
//   name       the name in the daemon's certificate
std::string Contact(const HostPort& member, const TlsMaterial& own, absl::Duration timeout);

}  // namespace weightmesh::ctl
