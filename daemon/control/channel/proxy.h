// Proxy: the HTTP proxy that the environment names, and the addresses that it serves. A daemon that
// cannot dial another one directly, as in a corporate network, may get through by that proxy.
#pragma once

#include <functional>
#include <string>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"

namespace weightmesh {

// Within the daemon, this prefix before "host:port" marks an address that is to be dialed through
// the proxy. ParseHostPort refuses such an address, so no other daemon can announce one.
constexpr absl::string_view kByProxy = "proxy/";

struct Proxy {
  std::string address;      // "host:port"; empty: there is no proxy
  std::string credentials;  // "user:password", or empty
  std::string exceptions;   // no_proxy, in lower case

  // Whether `target` ("host:port") may be dialed through the proxy. Loopback never is.
  bool Serves(absl::string_view target) const;
};

// Reads https_proxy and no_proxy, or the same names in capitals. `variable` looks up the
// environment, and gives "" for a name that is not set. Without https_proxy the result has no
// address. InvalidArgument: its value is no HTTP proxy. The message never contains the password.
absl::StatusOr<Proxy> FindProxy(const std::function<std::string(const char*)>& variable);

}  // namespace weightmesh
