// Checks that plaintext is allowed at the listen address.
#include "daemon/control/access/plaintext.h"

#include "absl/status/statusor.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/base/address.h"

namespace weightmesh {

absl::Status CheckPlaintext(const v1::DaemonConfig& config) {
  const absl::StatusOr<HostPort> listen = ParseHostPort(config.listen_address());
  if (!listen.ok()) {
    return absl::InvalidArgumentError(
        absl::StrCat("DaemonConfig.listen_address: ", listen.status().message()));
  }
  if (config.has_tls() || config.insecure_plaintext() || IsLoopbackHost(listen->host)) {
    return absl::OkStatus();
  }
  return absl::InvalidArgumentError(absl::StrCat(
      "DaemonConfig.listen_address is \"", config.listen_address(),
      "\", which other machines can reach, but control traffic is neither encrypted nor "
      "authenticated; give the daemon a certificate or a token (tls), set insecure_plaintext: true "
      "if the "
      "network is trusted, or listen on 127.0.0.1"));
}

}  // namespace weightmesh
