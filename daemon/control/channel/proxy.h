// Proxy: the HTTP proxy that the environment names, and the addresses that it serves. Pure.
// The launcher's proxy.py reads the same forms, to explain why a machine cannot join.
#pragma once

#include <functional>
#include <string>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"

namespace weightmesh {

// Stands before "host:port" in an address that is dialed through the proxy. ParseHostPort refuses
// such an address, so no other daemon can name one.
constexpr absl::string_view kByProxy = "proxy/";

struct Proxy {
  std::string address;      // "host:port"; empty: there is no proxy
  std::string credentials;  // "user:password", or empty
  std::string exceptions;   // no_proxy, in lower case

  // Whether `target` ("host:port") may be dialed through the proxy. Loopback never is.
  bool Serves(absl::string_view target) const;
};

// Reads https_proxy and no_proxy, or the same names in capitals. `variable` gives "" for one that
// is not set. InvalidArgument: no HTTP proxy is named. The message never has the password.
absl::StatusOr<Proxy> FindProxy(const std::function<std::string(const char*)>& variable);

}  // namespace weightmesh
