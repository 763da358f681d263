// Looks up one socket by its addresses, through the netlink protocol of sock_diag(7).
#include "daemon/control/base/socket_owners.h"

#include <arpa/inet.h>
#include <linux/inet_diag.h>
#include <linux/netlink.h>
#include <linux/sock_diag.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <cstdint>
#include <string>

#include "absl/status/status.h"
#include "absl/strings/match.h"

namespace weightmesh {
namespace {

constexpr absl::string_view kQuestionFailed = "the kernel does not say who owns a socket";

struct SocketQuestion {
  nlmsghdr header;
  inet_diag_req_v2 socket;
};

// The beginning of an answer. The kernel drops the attributes that follow.
struct SocketAnswer {
  nlmsghdr header;
  union {
    inet_diag_msg socket;
    nlmsgerr error;
  };
};

// Returns false unless `host` is an address of that family. An IPv6 zone is left out.
bool ToBytes(uint8_t family, const std::string& host, void* bytes) {
  return inet_pton(family, host.substr(0, host.find('%')).c_str(), bytes) == 1;
}

}  // namespace

SocketOwners::SocketOwners()
    : netlink_(socket(AF_NETLINK, SOCK_DGRAM | SOCK_CLOEXEC, NETLINK_SOCK_DIAG)),
      open_error_(errno) {}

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
  if (netlink_ < 0) return absl::ErrnoToStatus(open_error_, kQuestionFailed);
  SocketQuestion question{{sizeof(SocketQuestion), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, 0, 0}, {}};
  const uint8_t family = absl::StrContains(own.host, ':') ? AF_INET6 : AF_INET;
  question.socket.sdiag_family = family;
  question.socket.sdiag_protocol = IPPROTO_TCP;
  inet_diag_sockid& id = question.socket.id;
  id.idiag_cookie[0] = id.idiag_cookie[1] = INET_DIAG_NOCOOKIE;
  id.idiag_sport = htons(own.port);
  id.idiag_dport = htons(other == nullptr ? 0 : other->port);
  if (!ToBytes(family, own.host, id.idiag_src) ||
      (other != nullptr && !ToBytes(family, other->host, id.idiag_dst))) {
    return absl::NotFoundError("no socket has these addresses");
  }

  SocketAnswer answer{};
  {
    const MutexLock lock(&mutex_);
    // The kernel has answered when send returns.
    if (send(netlink_, &question, sizeof question, 0) < 0 ||
        recv(netlink_, &answer, sizeof answer, MSG_DONTWAIT) < 0) {
      return absl::ErrnoToStatus(errno, kQuestionFailed);
    }
  }
  if (answer.header.nlmsg_type != SOCK_DIAG_BY_FAMILY) {
    return absl::ErrnoToStatus(-answer.error.error, kQuestionFailed);  // ENOENT is NotFound
  }
  // The kernel answers with a listener if no connection matches. So a remote caller with source
  // port 22 would pass for the owner of sshd. A closed socket has no inode, and reports user 0.
  const bool listens = answer.socket.idiag_state == TCP_LISTEN;
  if (listens != (other == nullptr) || answer.socket.idiag_inode == 0) {
    return absl::NotFoundError("no process of this machine has that socket");
  }
  return answer.socket.idiag_uid;
}

}  // namespace weightmesh
