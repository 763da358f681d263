// Finds a free port, and replaces the C library's bind() for threads with a ListenerWatch: shared
// libraries such as UCX find the program's own function first.
#include "daemon/transport/ucx/data_port.h"

#include <arpa/inet.h>
#include <dlfcn.h>
#include <ifaddrs.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <memory>

#include "absl/algorithm/container.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_split.h"
#include "daemon/transport/ucx/guards/tcp_timeout.h"

namespace weightmesh {
namespace {

thread_local ListenerWatch* watch = nullptr;

using Address = sockaddr_storage;

socklen_t SizeOf(const Address& address) {
  return address.ss_family == AF_INET ? sizeof(sockaddr_in) : sizeof(sockaddr_in6);
}

uint16_t* PortOf(Address* address) {
  return address->ss_family == AF_INET ? &reinterpret_cast<sockaddr_in*>(address)->sin_port
                                       : &reinterpret_cast<sockaddr_in6*>(address)->sin6_port;
}

// The IPv4 addresses of the devices, as UCX prefers IPv4; 0.0.0.0 if there are none.
std::vector<Address> AddressesOf(absl::string_view devices) {
  const std::vector<absl::string_view> names = absl::StrSplit(devices, ',', absl::SkipEmpty());
  std::vector<Address> addresses;
  ifaddrs* list = nullptr;
  if (getifaddrs(&list) != 0) list = nullptr;
  const std::unique_ptr<ifaddrs, void (*)(ifaddrs*)> owner(list, freeifaddrs);
  for (const ifaddrs* entry = list; entry != nullptr; entry = entry->ifa_next) {
    const bool is_v4 = entry->ifa_addr != nullptr && entry->ifa_addr->sa_family == AF_INET;
    if (!is_v4 || !absl::c_linear_search(names, entry->ifa_name)) continue;
    Address address{};
    std::memcpy(&address, entry->ifa_addr, sizeof(sockaddr_in));
    addresses.push_back(address);
  }
  if (addresses.empty()) {
    Address any{};
    any.ss_family = AF_INET;
    addresses.push_back(any);
  }
  return addresses;
}

// Returns 0, or the errno that prevents it.
int TryToListen(Address address, uint16_t port) {
  *PortOf(&address) = htons(port);
  const int socket = ::socket(address.ss_family, SOCK_STREAM | SOCK_CLOEXEC, 0);
  const int yes = 1;
  const bool done = socket >= 0 &&
                    setsockopt(socket, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes) == 0 &&
                    bind(socket, reinterpret_cast<sockaddr*>(&address), SizeOf(address)) == 0 &&
                    listen(socket, 1) == 0;
  const int error = done ? 0 : errno;
  if (socket >= 0) close(socket);
  return error;
}

}  // namespace

absl::StatusOr<uint16_t> FindFreePort(const PortRange& range, absl::string_view devices) {
  const std::vector<Address> addresses = AddressesOf(devices);
  int error = EADDRINUSE;
  for (uint32_t port = range.first; port <= range.last; ++port) {
    int first_error = 0;
    for (const Address& address : addresses) {
      if (first_error == 0) first_error = TryToListen(address, static_cast<uint16_t>(port));
    }
    if (first_error == 0) return static_cast<uint16_t>(port);
    error = first_error;
  }
  return absl::ResourceExhaustedError(
      absl::StrCat(range.first == range.last ? "port " : "all ports ", FormatPortRange(range),
                   error == EACCES ? " may not be used by this user (ports below 1024 need root)"
                                   : absl::StrCat(" cannot be listened on: ", strerror(error))));
}

ListenerWatch::ListenerWatch() { watch = this; }
ListenerWatch::~ListenerWatch() { watch = nullptr; }
ListenerWatch* ListenerWatch::OfThisThread() { return watch; }

void ListenerWatch::OnBound(int socket) {
  Address address{};
  socklen_t size = sizeof address;
  if (getsockname(socket, reinterpret_cast<sockaddr*>(&address), &size) != 0) return;
  const bool v6 = address.ss_family == AF_INET6;
  if (!v6 && address.ss_family != AF_INET) return;
  char ip[INET6_ADDRSTRLEN] = "";
  const void* const bytes =
      v6 ? static_cast<const void*>(&reinterpret_cast<sockaddr_in6*>(&address)->sin6_addr)
         : &reinterpret_cast<sockaddr_in*>(&address)->sin_addr;
  inet_ntop(address.ss_family, bytes, ip, sizeof ip);
  addresses_.push_back(absl::StrCat(v6 ? "[" : "", ip, v6 ? "]:" : ":", ntohs(*PortOf(&address))));
}

}  // namespace weightmesh

extern "C" int bind(int socket, const sockaddr* address, socklen_t size) noexcept {
  // The next bind() in the order of the libraries: a sanitizer's, or the C library's.
  static const auto next = reinterpret_cast<decltype(&bind)>(dlsym(RTLD_NEXT, "bind"));
  weightmesh::ListenerWatch* const watch = weightmesh::ListenerWatch::OfThisThread();
  if (watch == nullptr) return next(socket, address, size);
  const int yes = 1;
  setsockopt(socket, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes);
  weightmesh::SetTcpTimeout(socket);
  const int bound = next(socket, address, size);
  if (bound == 0) watch->OnBound(socket);
  return bound;
}
