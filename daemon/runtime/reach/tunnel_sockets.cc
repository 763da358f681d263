// Opens the local sockets at the two ends of a *tunnel*, which carries a gRPC connection to a
// daemon that cannot be dialed, as behind NAT. The calling daemon's gRPC client dials an *entrance*
// in its own process. The called daemon connects the far end to its own gRPC port.
//
// The entrance is a Unix socket in the abstract namespace, so it leaves no file behind. Such a
// socket has no permissions, so connections from other processes are closed.
#include "daemon/runtime/reach/tunnel_sockets.h"

#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <cerrno>
#include <cstddef>
#include <cstring>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/control/base/address.h"
#include "daemon/runtime/loop/random.h"

namespace weightmesh {
namespace {

constexpr int kSocketFlags = SOCK_NONBLOCK | SOCK_CLOEXEC;
// The receive buffer of the connection to the own port. It is small, because weights that wait in
// the kernel delay the answers behind them.
constexpr int kOwnPortBufferBytes = 256 << 10;

absl::Status SocketError(absl::string_view what) {
  return absl::ResourceExhaustedError(absl::StrCat(what, ": ", strerror(errno)));
}

bool IsOfThisProcess(const FileDescriptor& connection) {
  ucred caller{};
  socklen_t size = sizeof caller;
  return getsockopt(connection.get(), SOL_SOCKET, SO_PEERCRED, &caller, &size) == 0 &&
         caller.pid == getpid();
}

}  // namespace

absl::StatusOr<std::unique_ptr<Entrance>> Entrance::Open(
    Executor* executor, std::function<void(FileDescriptor)> enter) {
  const std::string name = absl::StrCat("weightmesh-tunnel-", absl::Hex(RandomBits()));
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  std::memcpy(address.sun_path + 1, name.data(), name.size());  // a first byte of 0 means abstract
  const auto size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + name.size());
  FileDescriptor listener(socket(AF_UNIX, SOCK_STREAM | kSocketFlags, 0));
  const int fd = listener.get();
  if (fd < 0 || bind(fd, reinterpret_cast<const sockaddr*>(&address), size) != 0 ||
      listen(fd, SOMAXCONN) != 0) {
    return SocketError("no socket for a tunnel");
  }
  // Edge-triggered: if descriptors have run out, a waiting connection must not keep the loop busy.
  absl::Status watched =
      executor->Watch(fd, EPOLLIN | EPOLLET, [fd, enter = std::move(enter)](uint32_t /*events*/) {
        while (true) {
          FileDescriptor connection(accept4(fd, nullptr, nullptr, kSocketFlags));
          if (!connection.valid()) return;
          if (IsOfThisProcess(connection)) enter(std::move(connection));
        }
      });
  if (!watched.ok()) return watched;
  return std::unique_ptr<Entrance>(new Entrance(executor, std::move(listener), "@" + name));
}

Entrance::Entrance(Executor* executor, FileDescriptor listener, std::string address)
    : executor_(executor), listener_(std::move(listener)), address_(std::move(address)) {}

Entrance::~Entrance() { executor_->Unwatch(listener_.get()); }

absl::StatusOr<FileDescriptor> ConnectToOwnPort(const std::string& listen_address) {
  absl::StatusOr<HostPort> own = ParseHostPort(listen_address);
  if (!own.ok()) return own.status();
  if (IsWildcardHost(own->host)) own->host = "127.0.0.1";
  const absl::StatusOr<AddressList> list = ResolveAddress(*own, AI_NUMERICHOST);
  if (!list.ok()) {
    return absl::InvalidArgumentError(absl::StrCat(listen_address, " is not a numeric address"));
  }
  const addrinfo* const found = list->get();
  FileDescriptor connection(socket(found->ai_family, SOCK_STREAM | kSocketFlags, 0));
  if (!connection.valid()) return SocketError("no socket for a tunnel");
  const int yes = 1;
  setsockopt(connection.get(), IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
  setsockopt(connection.get(), SOL_SOCKET, SO_RCVBUF, &kOwnPortBufferBytes,
             sizeof kOwnPortBufferBytes);
  if (connect(connection.get(), found->ai_addr, found->ai_addrlen) != 0 && errno != EINPROGRESS) {
    return SocketError("a tunnel cannot reach this daemon's own port");
  }
  return connection;
}

}  // namespace weightmesh
