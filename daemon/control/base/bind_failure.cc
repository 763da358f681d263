// Finds out why the daemon cannot listen on a port.
#include "daemon/control/base/bind_failure.h"

#include <netdb.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

std::string DescribeError(int error) {
  switch (error) {
    case 0:
      return "it was refused, although the port is free now; try again";
    case EADDRINUSE:
      return "the port is in use: another daemon, or another program, listens there; stop it or "
             "choose another port (0: any free one)";
    case EADDRNOTAVAIL:
      return "it is not an address of this machine; choose one that `ip address` shows";
    case EACCES:
      return "this user may not use that port; choose one from 1024 on, to which a router or "
             "container may map it. Or allow it, by `sysctl net.ipv4.ip_unprivileged_port_start="
             "PORT`, or under systemd by the drop-in weightmeshd-low-port.conf";
    default:
      return std::strerror(error);
  }
}

}  // namespace

std::string DescribeBindFailure(const HostPort& address) {
  const absl::StatusOr<AddressList> list = ResolveAddress(address, AI_PASSIVE);
  if (!list.ok()) {
    return absl::StrCat("the host cannot be resolved: ", list.status().message());
  }
  int error = 0;
  for (const addrinfo* entry = list->get(); entry != nullptr && error == 0;
       entry = entry->ai_next) {
    const int descriptor = socket(entry->ai_family, entry->ai_socktype | SOCK_CLOEXEC, 0);
    if (descriptor < 0 || bind(descriptor, entry->ai_addr, entry->ai_addrlen) != 0 ||
        listen(descriptor, 1) != 0) {
      error = errno;
    }
    if (descriptor >= 0) close(descriptor);
  }
  return DescribeError(error);
}

}  // namespace weightmesh
