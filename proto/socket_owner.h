// Asks the kernel which user owns a TCP socket of this network namespace. TCP has no credentials of
// its own, as a Unix socket has.
//
// sock_diag(7) answers at once. Some kernels lack its module tcp_diag, and so do sandboxes such as
// gVisor. There the answer comes from /proc/net/tcp, which takes the longer the more sockets exist.
#pragma once

#include <linux/inet_diag.h>
#include <linux/netlink.h>
#include <linux/sock_diag.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include <sys/types.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstdint>
#include <cstdio>
#include <fstream>
#include <sstream>
#include <string>

namespace weightmesh {

struct SocketOwner {
  int error = 0;  // an errno; ENOENT means that no process has the socket
  uid_t user = 0;
};

namespace socket_owner_internal {

// The beginning of the kernel's answer. It drops the attributes that follow.
struct Answer {
  nlmsghdr header;
  union {
    inet_diag_msg socket;
    nlmsgerr error;  // also the end of a list
  };
};

// Returns false, with errno, if there is no answer.
inline bool Ask(int netlink, uint16_t flags, const inet_diag_req_v2& socket, Answer* answer) {
  const struct {
    nlmsghdr header;
    inet_diag_req_v2 socket;
  } question{{sizeof question, SOCK_DIAG_BY_FAMILY, flags, 0, 0}, socket};
  // The kernel has answered when send returns.
  return send(netlink, &question, sizeof question, 0) >= 0 &&
         recv(netlink, answer, sizeof *answer, MSG_DONTWAIT) >= 0;
}

inline SocketOwner FromNetlink(int netlink, uint8_t family, inet_diag_sockid id) {
  id.idiag_cookie[0] = id.idiag_cookie[1] = INET_DIAG_NOCOOKIE;
  Answer answer{};
  if (!Ask(netlink, NLM_F_REQUEST, {family, IPPROTO_TCP, 0, 0, 0, id}, &answer)) {
    return {.error = errno};
  }
  if (answer.header.nlmsg_type != SOCK_DIAG_BY_FAMILY) return {.error = -answer.error.error};
  // The kernel answers with a listener if no connection matches. So a remote caller with source
  // port 22 would pass for the owner of sshd. A closed socket has no inode, and reports user 0.
  const bool listens = answer.socket.idiag_state == TCP_LISTEN;
  if (listens != (id.idiag_dport == 0) || answer.socket.idiag_inode == 0) return {.error = ENOENT};
  return {.user = answer.socket.idiag_uid};
}

// One end of a connection as /proc/net/tcp6 writes it. An IPv4 address has its mapped form there.
inline std::string InTable(uint8_t family, const uint32_t* host, uint16_t port) {
  const std::array<uint32_t, 4> mapped{0, 0, htonl(0xffff), host[0]};
  const uint32_t* words = family == AF_INET ? mapped.data() : host;
  std::array<char, 40> text{};
  std::snprintf(text.data(), text.size(), "%08X%08X%08X%08X:%04X", words[0], words[1], words[2],
                words[3], ntohs(port));
  return text.data();
}

inline SocketOwner FromTables(uint8_t family, const inet_diag_sockid& id) {
  constexpr std::array<uint32_t, 4> kAny{};
  const std::string listening = "0A";  // TCP_LISTEN
  const std::string mapping = InTable(AF_INET, kAny.data(), 0).substr(0, 24);
  const std::string other = InTable(family, id.idiag_dst, id.idiag_dport);
  // The listeners that would get a call, in the order in which the kernel prefers them.
  const std::array own{InTable(family, id.idiag_src, id.idiag_sport),
                       InTable(family, kAny.data(), id.idiag_sport),
                       InTable(AF_INET6, kAny.data(), id.idiag_sport)};
  auto best = own.end();
  SocketOwner owner{.error = ENOENT};
  for (const auto& [name, prefix] :
       {std::array<std::string, 2>{"/proc/net/tcp", mapping}, {"/proc/net/tcp6", ""}}) {
    std::ifstream table(name);
    for (std::string line; std::getline(table, line);) {
      std::string unused, local, remote, state;
      uid_t user = 0;
      uint64_t inode = 0;  // a closed socket has none, and reports user 0
      std::istringstream(line) >> unused >> local >> remote >> state >> unused >> unused >>
          unused >> user >> unused >> inode;
      const auto match = std::find(own.begin(), best, prefix + local);
      const bool fits = id.idiag_dport == 0 ? state == listening
                                            : match == own.begin() && prefix + remote == other;
      if (match == best || !fits || inode == 0) continue;
      best = match;
      owner = {.user = user};
    }
  }
  return owner;
}

}  // namespace socket_owner_internal

// Returns a descriptor for AskSocketOwner, which one thread may use at a time. It is -1 where
// sock_diag does not work.
inline int OpenSocketDiagnosis() {
  const int netlink = socket(AF_NETLINK, SOCK_DGRAM | SOCK_CLOEXEC, NETLINK_SOCK_DIAG);
  if (netlink < 0) return -1;
  // Without tcp_diag no single socket seems to exist, but the request for a list fails openly.
  const inet_diag_req_v2 no_sockets{AF_INET, IPPROTO_TCP, 0, 0, 0, {}};
  socket_owner_internal::Answer answer{};
  if (Ask(netlink, NLM_F_REQUEST | NLM_F_DUMP, no_sockets, &answer) && answer.error.error == 0) {
    return netlink;
  }
  close(netlink);
  return -1;
}

// The owner of the socket at the source of `id` that is connected to its destination. Without a
// destination port, it is the owner of the socket that listens there.
inline SocketOwner AskSocketOwner(int netlink, uint8_t family, const inet_diag_sockid& id) {
  return netlink < 0 ? socket_owner_internal::FromTables(family, id)
                     : socket_owner_internal::FromNetlink(netlink, family, id);
}

}  // namespace weightmesh
