// Keeps other users of the machine out of the connections between its ranks. PyTorch's TCPStore and
// gloo believe whoever connects, so a stranger could pass for a rank and receive the weights. The
// functions here replace PyTorch's accept and connect, and judge the other end by its user id.
// NCCL needs none of this, because it asks each caller for a random number from the store.
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <optional>
#include <utility>

#include "client/src/base/unique_fd.h"
#include "client/src/ranks/imports.h"
#include "proto/socket_owner.h"

namespace weightmesh::client {
namespace {

// One end of a TCP connection. An IPv4 address has its mapped form, such as ::ffff:127.0.0.1.
struct End {
  in6_addr host{};
  in_port_t port = 0;  // in network order
};

std::optional<End> OnLoopback(const sockaddr* address) {
  End end;
  if (address->sa_family == AF_INET6) {
    const auto* v6 = reinterpret_cast<const sockaddr_in6*>(address);
    end = {v6->sin6_addr, v6->sin6_port};
  } else if (address->sa_family == AF_INET) {
    const auto* v4 = reinterpret_cast<const sockaddr_in*>(address);
    end.host.s6_addr32[2] = htonl(0xffff);
    end.host.s6_addr32[3] = v4->sin_addr.s_addr;
    end.port = v4->sin_port;
  }
  const bool is_v4_loopback = IN6_IS_ADDR_V4MAPPED(&end.host) && end.host.s6_addr[12] == 127;
  return is_v4_loopback || IN6_IS_ADDR_LOOPBACK(&end.host) ? std::optional(end) : std::nullopt;
}

// `ask` is getsockname or getpeername.
std::optional<End> OnLoopback(int socket, decltype(getsockname)& ask) {
  sockaddr_storage address{};
  socklen_t bytes = sizeof address;
  ask(socket, reinterpret_cast<sockaddr*>(&address), &bytes);
  return OnLoopback(reinterpret_cast<const sockaddr*>(&address));
}

// The owner of the socket at `own` that is connected to `other`, or that listens if that is empty.
SocketOwner OwnerOf(const End& own, const End& other) {
  const UniqueFd netlink(OpenSocketDiagnosis());
  inet_diag_sockid id{};
  id.idiag_sport = own.port;
  id.idiag_dport = other.port;
  const bool is_v4 = IN6_IS_ADDR_V4MAPPED(&own.host);
  const size_t skipped = is_v4 ? 12 : 0;
  std::memcpy(id.idiag_src, own.host.s6_addr + skipped, sizeof own.host - skipped);
  std::memcpy(id.idiag_dst, other.host.s6_addr + skipped, sizeof other.host - skipped);
  return AskSocketOwner(netlink.get(), is_v4 ? AF_INET : AF_INET6, id);
}

bool IsTrusted(const SocketOwner& owner) {
  return owner.error == 0 && (owner.user == geteuid() || owner.user == 0);
}

bool MayStay(int listener, int accepted) {
  // A script may open a port for other machines on purpose.
  const std::optional<End> own = OnLoopback(listener, getsockname);
  if (!own) return true;
  // A caller that has sent its bytes and closed has no owner any more. No rank does that.
  const std::optional<End> caller = OnLoopback(accepted, getpeername);
  return caller && IsTrusted(OwnerOf(*caller, *own));
}

// A listener that has closed since the call is known by the socket that it has accepted.
bool MayCall(const End& callee, const End& own) {
  const SocketOwner listener = OwnerOf(callee, {}), accepted = OwnerOf(callee, own);
  return IsTrusted(accepted.error == 0 ? accepted : listener);
}

int Accept4(int listener, sockaddr* address, socklen_t* address_bytes, int flags) {
  while (true) {
    const int accepted = accept4(listener, address, address_bytes, flags);
    if (accepted < 0 || MayStay(listener, accepted)) return accepted;
    close(accepted);
  }
}

int Accept(int listener, sockaddr* address, socklen_t* address_bytes) {
  return Accept4(listener, address, address_bytes, 0);
}

// A stranger may have opened the store's port before rank 0 could. The check follows the call, so
// that nobody can open it in between.
int Connect(int socket, const sockaddr* address, socklen_t address_bytes) {
  const int result = connect(socket, address, address_bytes);
  int error = errno;
  const std::optional<End> callee = OnLoopback(address), own = OnLoopback(socket, getsockname);
  const bool is_refused = callee && own && !MayCall(*callee, *own);
  if (is_refused) {
    shutdown(socket, SHUT_RDWR);
    error = ECONNREFUSED;
  }
  errno = error;
  return is_refused ? -1 : result;
}

}  // namespace
}  // namespace weightmesh::client

// The launcher's ranks call this after they have imported PyTorch; it is no part of the public C
// interface. Returns 0, or an errno.
extern "C" __attribute__((visibility("default"))) int weightmesh_make_ports_private() {
  using namespace weightmesh::client;  // NOLINT(google-build-using-namespace)
  // The wheels have gloo and the store's libuv inside libtorch_cpu. Distributions may separate
  // them.
  for (const char* library : {"libtorch_cpu.", "libgloo", "libuv."}) {
    for (const auto& [name, function] : {std::pair("accept", reinterpret_cast<void*>(Accept)),
                                         std::pair("accept4", reinterpret_cast<void*>(Accept4)),
                                         std::pair("connect", reinterpret_cast<void*>(Connect))}) {
      if (!RedirectImport(library, name, function)) return errno;
    }
  }
  return 0;
}
