// "host:port" addresses of the control plane; any thread.
#pragma once

#include <netdb.h>
#include <sys/socket.h>

#include <cstdint>
#include <memory>
#include <string>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"

namespace weightmesh {

struct HostPort {
  std::string host;  // without brackets
  uint16_t port = 0;
};

// Parses "host:port", "1.2.3.4:port" or "[v6]:port"; port 0 is valid. InvalidArgument quotes the
// text and says what is wrong.
absl::StatusOr<HostPort> ParseHostPort(absl::string_view address);

// "host:port", with brackets around a v6 host.
std::string FormatHostPort(const HostPort& address);

// The TCP addresses that getaddrinfo finds with `flags`, or Unavailable with its reason. Without
// AI_NUMERICHOST it may block on a name server.
using AddressList = std::unique_ptr<addrinfo, void (*)(addrinfo*)>;
absl::StatusOr<AddressList> ResolveAddress(const HostPort& address, int flags = 0);

// A socket's address, with an IPv4 host in its usual form even if the socket speaks IPv6. The host
// is empty if the address is not one of IP.
HostPort HostPortOf(const sockaddr* address, socklen_t size);
// The same for the two ends of a connection. The host is empty if the socket has no such end.
HostPort OwnEndOf(int socket);
HostPort OtherEndOf(int socket);

// Whether `host` is an IP address, not a name.
bool IsNumericHost(absl::string_view host);

// Whether `host` stands for all interfaces: 0.0.0.0 or ::.
bool IsWildcardHost(absl::string_view host);

// Whether only this machine can reach `host`: "localhost", 127.0.0.0/8, ::1 and its mapped form.
bool IsLoopbackHost(absl::string_view host);

}  // namespace weightmesh
