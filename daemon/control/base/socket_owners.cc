// Turns addresses as text into the question of proto/socket_owner.h.
#include "daemon/control/base/socket_owners.h"

#include <arpa/inet.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <cstdint>
#include <string>

#include "absl/status/status.h"
#include "absl/strings/match.h"
#include "proto/socket_owner.h"

namespace weightmesh {
namespace {

constexpr absl::string_view kQuestionFailed = "the kernel does not say who owns a socket";

// Returns false unless `host` is an address of that family. An IPv6 zone is left out.
bool ToBytes(uint8_t family, const std::string& host, void* bytes) {
  return inet_pton(family, host.substr(0, host.find('%')).c_str(), bytes) == 1;
}

}  // namespace

SocketOwners::SocketOwners() : netlink_(OpenSocketDiagnosis()) {}

SocketOwners::~SocketOwners() {
  if (netlink_ >= 0) close(netlink_);
}

absl::StatusOr<uid_t> SocketOwners::OfCaller(const HostPort& caller, const HostPort& callee) const {
  return Find(caller, &callee);
}

absl::StatusOr<uid_t> SocketOwners::OfListener(const HostPort& address) const {
  return Find(address, nullptr);
}

absl::StatusOr<uid_t> SocketOwners::Find(const HostPort& own, const HostPort* other) const {
  const uint8_t family = absl::StrContains(own.host, ':') ? AF_INET6 : AF_INET;
  inet_diag_sockid id{};
  id.idiag_sport = htons(own.port);
  id.idiag_dport = htons(other == nullptr ? 0 : other->port);
  if (!ToBytes(family, own.host, id.idiag_src) ||
      (other != nullptr && !ToBytes(family, other->host, id.idiag_dst))) {
    return absl::NotFoundError("no socket has these addresses");
  }
  const MutexLock lock(&mutex_);
  const SocketOwner owner = AskSocketOwner(netlink_, family, id);
  if (owner.error == ENOENT)
    return absl::NotFoundError("no process of this machine has that socket");
  if (owner.error != 0) return absl::ErrnoToStatus(owner.error, kQuestionFailed);
  return owner.user;
}

}  // namespace weightmesh
