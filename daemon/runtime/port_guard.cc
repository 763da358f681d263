// The one guard of the process.
#include "daemon/runtime/port_guard.h"

#include <netinet/in.h>
#include <spdlog/spdlog.h>
#include <sys/socket.h>

#include <atomic>
#include <cerrno>
#include <cstddef>
#include <memory>
#include <set>
#include <string>
#include <utility>

#include "absl/base/thread_annotations.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/base/address.h"
#include "daemon/control/base/socket_owners.h"
#include "daemon/core/base/mutex.h"
#include "daemon/mem/file_descriptor.h"
#include "daemon/runtime/local_users.h"
#include "daemon/transport/ucx/guards/tcp_guard.h"

namespace weightmesh {
namespace {

constexpr size_t kRefusalsLoggedMax = 256;

class PortGuard {
 public:
  PortGuard(LocalUsers users, bool has_tls) : users_(std::move(users)), has_tls_(has_tls) {}

  // Without sock_diag and /proc no socket seems to exist. So this asks for one that does.
  absl::Status CheckKernel(const std::string& host) const {
    const absl::StatusOr<AddressList> address = ResolveAddress({host, 0});
    if (!address.ok()) return absl::OkStatus();  // opening the control port reports that
    const addrinfo& first = **address;
    const FileDescriptor listener(socket(first.ai_family, SOCK_STREAM | SOCK_CLOEXEC, 0));
    if (bind(listener.get(), first.ai_addr, first.ai_addrlen) != 0 ||
        listen(listener.get(), 1) != 0) {
      return absl::OkStatus();  // likewise
    }
    absl::Status found = owners_.OfListener(OwnEndOf(listener.get())).status();
    if (found.ok()) return found;
    return absl::FailedPreconditionError(
        absl::StrCat("the daemon cannot tell the users of this machine apart (", found.message(),
                     "); mount /proc, or give the daemon a certificate (--token-file or "
                     "--tls), or pass --insecure-plaintext if you trust all users"));
  }

  bool MayStay(int connection, GuardedPort port) {
    if (port == GuardedPort::kControl && has_tls_) return true;
    const absl::StatusOr<uid_t> user =
        owners_.OfCaller(OtherEndOf(connection), OwnEndOf(connection));
    // Daemons test a port by a connection that they close at once, so this is worth no log line.
    if (!user.ok()) return false;
    if (users_.Include(*user)) return true;
    LogOnce(absl::StrCat("a connection of user ", *user, " was refused"));
    return false;
  }

  // Returns 0, or the errno with which the attempt must fail.
  int CheckDial(const HostPort& address) {
    // Only root can open the low ports. Name servers and user databases listen there.
    if (!IsLoopbackHost(address.host) || address.port < IPPORT_RESERVED) return 0;
    const absl::StatusOr<uid_t> user = owners_.OfListener(address);
    // Dialing anyway would reach whoever opens the port in the meantime.
    if (!user.ok()) return ECONNREFUSED;
    if (users_.Include(*user)) return 0;
    LogOnce(
        absl::StrCat(FormatHostPort(address), " belongs to user ", *user, " and is not called"));
    return EACCES;
  }

 private:
  void LogOnce(const std::string& refusal) {
    const MutexLock lock(&mutex_);
    if (logged_.size() >= kRefusalsLoggedMax || !logged_.insert(refusal).second) return;
    spdlog::warn(
        "{}: on loopback this daemon trusts only {}. To share a mesh, put both users into the "
        "attach_group of their daemons, or give the daemons certificates",
        refusal, users_.Describe());
  }

  const LocalUsers users_;
  const bool has_tls_;
  const SocketOwners owners_;
  Mutex mutex_;
  std::set<std::string> logged_ ABSL_GUARDED_BY(mutex_);
};

// Never destroyed, because gRPC's threads may still accept when the process ends.
std::atomic<PortGuard*> port_guard{nullptr};

int CheckDial(const sockaddr* address, socklen_t size) {
  return port_guard.load()->CheckDial(HostPortOf(address, size));
}

}  // namespace

absl::Status GuardPorts(const v1::DaemonConfig& config) {
  const std::string host = ParseHostPort(config.listen_address())->host;
  const bool has_open_port = !config.has_tls() || config.transport().insecure_tcp_weights();
  if (!has_open_port || config.insecure_plaintext() || !IsLoopbackHost(host)) {
    return absl::OkStatus();
  }
  absl::StatusOr<LocalUsers> users = LocalUsers::OfTrainers(config);
  if (!users.ok()) return users.status();
  auto guard = std::make_unique<PortGuard>(*std::move(users), config.has_tls());
  if (absl::Status works = guard->CheckKernel(host); !works.ok()) return works;
  port_guard = guard.release();
  if (!config.has_tls()) CheckDialsBy(CheckDial);
  return absl::OkStatus();
}

bool MayStay(int connection, GuardedPort port) {
  PortGuard* const guard = port_guard;
  return guard == nullptr || guard->MayStay(connection, port);
}

}  // namespace weightmesh
