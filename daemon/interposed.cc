// Replaces functions that gRPC and UCX use. Libraries find those of this executable first.
//
// accept4: gRPC's port must still work after descriptors have run out. accept4 fails while the
// process has no free descriptor. After that, gRPC before 1.58 never accepts a connection again, so
// no other daemon and no operator could reach this one. If descriptors are short, this accept4
// returns EAGAIN instead, and gRPC tries again at the next connection. Until then the kernel keeps
// the waiting connections.
//
// accept: the same for the data port, which UCX would close for good.
//
// Both also close the connections of users who may not call (daemon/runtime/port_guard.h).
//
// X509_verify_cert: the log must say why a caller's certificate is refused. gRPC does not.
//
// pthread_create: if a thread cannot start, gRPC hangs or aborts, and does not say why.
#include <dlfcn.h>
#include <openssl/ssl.h>
#include <openssl/x509_vfy.h>
#include <pthread.h>
#include <spdlog/spdlog.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <atomic>
#include <cerrno>

#include "daemon/control/access/refused_callers.h"
#include "daemon/runtime/port_guard.h"
#include "daemon/runtime/surroundings/failure.h"
#include "daemon/runtime/surroundings/shortage.h"

namespace {

bool IsShortage(int error) {
  return error == EMFILE || error == ENFILE || error == ENOBUFS || error == ENOMEM;
}

// The attach socket handles these errors itself (daemon/runtime/attach/attach_listener.cc).
bool IsLocal(int socket) {
  int domain = AF_UNIX;
  socklen_t bytes = sizeof domain;
  getsockopt(socket, SOL_SOCKET, SO_DOMAIN, &domain, &bytes);
  return domain == AF_UNIX;
}

// As the system call, but skips the connections that may not stay. The listening sockets of gRPC
// and UCX do not block, so this ends with EAGAIN.
int AcceptGuarded(int socket, sockaddr* address, socklen_t* address_bytes, int flags,
                  weightmesh::GuardedPort port) {
  while (true) {
    const auto accepted =
        static_cast<int>(syscall(SYS_accept4, socket, address, address_bytes, flags));
    if (accepted < 0 || IsLocal(socket) || weightmesh::MayStay(accepted, port)) return accepted;
    close(accepted);
  }
}

// Logs that other daemons cannot connect, once a minute at most.
void LogShortage(int error) {
  constexpr time_t kSecondsBetween = 60;
  static std::atomic<time_t> next{0};
  timespec now{};
  clock_gettime(CLOCK_MONOTONIC, &now);
  if (now.tv_sec < next) return;
  next = now.tv_sec + kSecondsBetween;
  spdlog::warn("cannot accept connections of other daemons: " +
               weightmesh::DescribeDescriptorError(error));
}

// The size of the stack that a thread with `attributes` gets; null stands for the defaults.
size_t StackBytes(const pthread_attr_t* attributes) {
  pthread_attr_t defaults;
  pthread_attr_init(&defaults);
  size_t bytes = 0;
  pthread_attr_getstacksize(attributes != nullptr ? attributes : &defaults, &bytes);
  pthread_attr_destroy(&defaults);
  return bytes + static_cast<size_t>(getpagesize());  // with its guard
}

}  // namespace

extern "C" int pthread_create(pthread_t* thread, const pthread_attr_t* attributes,
                              void* (*run)(void*), void* argument) noexcept {
  static const auto create =
      reinterpret_cast<decltype(&pthread_create)>(dlsym(RTLD_NEXT, "pthread_create"));
  const int error = create(thread, attributes, run, argument);
  if (error == EAGAIN) weightmesh::NoteNoThread(StackBytes(attributes));
  return error;
}

extern "C" int accept4(int socket, sockaddr* address, socklen_t* address_bytes, int flags) {
  const int accepted =
      AcceptGuarded(socket, address, address_bytes, flags, weightmesh::GuardedPort::kControl);
  if (accepted >= 0) {
    if (!IsLocal(socket)) weightmesh::NoteAccepted(socket, accepted);
    return accepted;
  }
  const int error = errno;
  const bool try_later = (IsShortage(error) || error == ECONNABORTED) && !IsLocal(socket);
  if (try_later && IsShortage(error)) LogShortage(error);
  errno = try_later ? EAGAIN : error;
  return -1;
}

extern "C" int accept(int socket, sockaddr* address, socklen_t* address_bytes) {
  constexpr useconds_t kPauseMicroseconds = 1000;
  const int accepted =
      AcceptGuarded(socket, address, address_bytes, 0, weightmesh::GuardedPort::kData);
  if (accepted >= 0) return accepted;
  const int error = errno;
  if (IsShortage(error)) {
    LogShortage(error);
    usleep(kPauseMicroseconds);  // UCX calls again at once, as long as the connection waits
  }
  errno = IsShortage(error) || error == ECONNABORTED ? EAGAIN : error;
  return -1;
}

extern "C" int X509_verify_cert(X509_STORE_CTX* check) {
  static const auto verify =
      reinterpret_cast<int (*)(X509_STORE_CTX*)>(dlsym(RTLD_NEXT, "X509_verify_cert"));
  const int result = verify(check);
  // Null if the certificate does not come from a connection.
  const auto* const connection = static_cast<const SSL*>(
      X509_STORE_CTX_get_ex_data(check, SSL_get_ex_data_X509_STORE_CTX_idx()));
  if (result != 1 && connection != nullptr && SSL_is_server(connection) == 1) {
    weightmesh::NoteRefusedCertificate(check);
  }
  return result;
}
