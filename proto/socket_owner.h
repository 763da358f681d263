// Asks the kernel which user owns a TCP socket of this network namespace, through the netlink
// protocol of sock_diag(7). TCP has no credentials of its own, as a Unix socket has.
#pragma once

#include <linux/inet_diag.h>
#include <linux/netlink.h>
#include <linux/sock_diag.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include <sys/types.h>

#include <cerrno>
#include <cstdint>

namespace weightmesh {

struct SocketOwner {
  int error = 0;  // an errno; ENOENT means that no process has the socket
  uid_t user = 0;
};

// Returns a descriptor for AskSocketOwner, which one thread may use at a time, or -1 with errno.
inline int OpenSocketDiagnosis() {
  return socket(AF_NETLINK, SOCK_DGRAM | SOCK_CLOEXEC, NETLINK_SOCK_DIAG);
}

// The owner of the socket at the source of `id` that is connected to its destination. Without a
// destination port, it is the owner of the socket that listens there.
inline SocketOwner AskSocketOwner(int netlink, uint8_t family, const inet_diag_sockid& id) {
  struct {
    nlmsghdr header;
    inet_diag_req_v2 socket;
  } question{{sizeof question, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, 0, 0},
             {family, IPPROTO_TCP, 0, 0, 0, id}};
  question.socket.id.idiag_cookie[0] = question.socket.id.idiag_cookie[1] = INET_DIAG_NOCOOKIE;
  // The beginning of the answer. The kernel drops the attributes that follow.
  struct {
    nlmsghdr header;
    union {
      inet_diag_msg socket;
      nlmsgerr error;
    };
  } answer{};
  // The kernel has answered when send returns.
  if (send(netlink, &question, sizeof question, 0) < 0 ||
      recv(netlink, &answer, sizeof answer, MSG_DONTWAIT) < 0) {
    return {.error = errno};
  }
  if (answer.header.nlmsg_type != SOCK_DIAG_BY_FAMILY) return {.error = -answer.error.error};
  // The kernel answers with a listener if no connection matches. So a remote caller with source
  // port 22 would pass for the owner of sshd. A closed socket has no inode, and reports user 0.
  const bool listens = answer.socket.idiag_state == TCP_LISTEN;
  if (listens != (id.idiag_dport == 0) || answer.socket.idiag_inode == 0) return {.error = ENOENT};
  return {.user = answer.socket.idiag_uid};
}

}  // namespace weightmesh
