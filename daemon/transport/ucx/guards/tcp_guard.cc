// connect, epoll_wait, recv and sendmsg of the whole program: the C library's, but for threads that
// are guarded. Shared libraries, UCX's among them, find the program's own before the C library's.
// For gRPC's threads, connect, epoll_wait and sendmsg have the stream's keepalive, pause and limit.
#include "daemon/transport/ucx/guards/tcp_guard.h"

#include <dlfcn.h>
#include <sys/epoll.h>
#include <sys/socket.h>

#include <atomic>
#include <cerrno>
#include <cstdint>
#include <cstring>

#include "daemon/transport/stream/kernel_keepalive.h"
#include "daemon/transport/stream/poll_pause.h"
#include "daemon/transport/stream/short_sends.h"
#include "daemon/transport/ucx/guards/tcp_timeout.h"

namespace weightmesh {
namespace {

// uct_tcp_am_hdr_t, as it is on the wire.
struct __attribute__((packed)) Header {
  uint8_t kind;
  uint32_t bytes;  // of the message, after the header
};

struct Guard {
  bool on = false;  // on this thread
  bool writing = false;
  size_t receive_segment = 0;
};
constinit thread_local Guard guard;
constinit std::atomic<DialCheck> dial_check{nullptr};

// Whether a read may go on after a message of this kind. The numbers are the same in all releases
// of UCX.
bool MayReadOnAfter(uint8_t kind) {
  constexpr uint8_t kWireup = 1;            // UCP_AM_ID_WIREUP: may open an endpoint
  constexpr uint8_t kActiveMessages = 32;   // UCT_AM_ID_MAX: the transport's own messages follow
  constexpr uint8_t kPutAcknowledged = 34;  // UCT_TCP_EP_PUT_ACK_AM_ID
  constexpr uint8_t kKeepalive = 35;        // UCT_TCP_EP_KEEPALIVE_AM_ID
  return (kind > kWireup && kind < kActiveMessages) || kind == kPutAcknowledged ||
         kind == kKeepalive;
}

// How many of the `size` bytes at `data`, which begin with a header, one read may take.
size_t BytesToTake(const char* data, size_t size) {
  size_t taken = 0;
  while (size - taken >= sizeof(Header)) {
    Header header;
    std::memcpy(&header, data + taken, sizeof header);
    const size_t message = sizeof header + header.bytes;
    if (message >= size - taken) return size;
    taken += message;
    if (!MayReadOnAfter(header.kind)) break;
  }
  return taken == 0 ? size : taken;
}

// Whether a send has failed because TCP has given up the connection.
bool HasBroken(int error) {
  return error == EPIPE || error == ECONNRESET || error == ECONNABORTED || error == ETIMEDOUT ||
         error == EHOSTUNREACH || error == ENETUNREACH;
}

// The errno with which this connect must fail, or 0.
int RefusalToDial(int socket, const sockaddr* address, socklen_t size) {
  const DialCheck check = dial_check;
  int type = 0;
  socklen_t bytes = sizeof type;
  if (check == nullptr || getsockopt(socket, SOL_SOCKET, SO_TYPE, &type, &bytes) != 0) return 0;
  return type == SOCK_STREAM ? check(address, size) : 0;
}

}  // namespace

void GuardTcp(size_t receive_segment) { guard = {true, false, receive_segment}; }
void CheckDialsBy(DialCheck check) { dial_check = check; }

}  // namespace weightmesh

extern "C" int connect(int socket, const sockaddr* address, socklen_t size) {
  static const auto next = reinterpret_cast<decltype(&connect)>(dlsym(RTLD_NEXT, "connect"));
  if (const int refusal = weightmesh::RefusalToDial(socket, address, size); refusal != 0) {
    errno = refusal;
    return -1;
  }
  if (weightmesh::guard.on) {
    weightmesh::SetTcpTimeout(socket);
  } else {
    weightmesh::LetKernelWatch(socket);
  }
  return next(socket, address, size);
}

extern "C" int epoll_wait(int epoll, epoll_event* events, int events_max, int timeout_ms) {
  if (timeout_ms != 0) weightmesh::PauseBeforePoll();
  const int ready = epoll_pwait(epoll, events, events_max, timeout_ms, nullptr);
  weightmesh::Guard& guard = weightmesh::guard;
  if (!guard.on) return ready;
  constexpr uint32_t kBoth = EPOLLIN | EPOLLOUT;
  const uint32_t other = guard.writing ? EPOLLIN : EPOLLOUT;
  bool split = false;
  for (int k = 0; k < ready; ++k) {
    if ((events[k].events & kBoth) != kBoth) continue;
    events[k].events &= ~other;
    split = true;
  }
  if (split) guard.writing = !guard.writing;
  return ready;
}

extern "C" ssize_t recv(int socket, void* buffer, size_t size, int flags) {
  // The next definition in the order of the libraries. That is the sanitizer's, where there is one.
  static const auto next = reinterpret_cast<decltype(&recv)>(dlsym(RTLD_NEXT, "recv"));
  // UCX asks for as much as its buffer holds when it has nothing of a message, or a part of a
  // header.
  constexpr size_t kHeader = sizeof(weightmesh::Header);
  const size_t whole = weightmesh::guard.receive_segment + kHeader;
  const bool takes_all = weightmesh::guard.on && size <= whole && whole - size < kHeader;
  if (!takes_all) return next(socket, buffer, size, flags);
  if (size < whole) return next(socket, buffer, kHeader - (whole - size), flags);
  const ssize_t there = next(socket, buffer, size, flags | MSG_PEEK);
  if (there <= 0) return there;
  // The bytes are in the buffer now. With MSG_TRUNC, TCP drops them without another copy.
  const size_t taken =
      weightmesh::BytesToTake(static_cast<const char*>(buffer), static_cast<size_t>(there));
  return next(socket, buffer, taken, flags | MSG_TRUNC);
}

extern "C" ssize_t sendmsg(int socket, const msghdr* message, int flags) {
  static const auto next = reinterpret_cast<decltype(&sendmsg)>(dlsym(RTLD_NEXT, "sendmsg"));
  if (!weightmesh::guard.on) {
    msghdr shortened = *message;
    flags |= weightmesh::ShortenSend(&shortened);
    return next(socket, &shortened, flags);
  }
  const ssize_t sent = next(socket, message, flags);
  if (sent < 0 && weightmesh::HasBroken(errno)) errno = EAGAIN;
  return sent;
}
