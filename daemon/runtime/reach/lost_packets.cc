// Diagnoses a network that silently drops large packets, as a VPN with a small MTU does if ICMP is
// blocked. Connections then open and small calls work, but nothing large arrives.
//
// It sends packets of several sizes to another daemon's port, and asks the kernel which were
// acknowledged. Each size has its own connection, because TCP delivers nothing after a lost packet.
#include "daemon/runtime/reach/lost_packets.h"

#include <linux/sockios.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/ioctl.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <utility>
#include <vector>

#include "absl/strings/str_cat.h"
#include "absl/time/clock.h"
#include "daemon/mem/file_descriptor.h"

namespace weightmesh {
namespace {

// With the headers of IP and TCP: the MTUs of common tunnels and networks.
constexpr int kPacketSizes[] = {576,  1000, 1200, 1280, 1340, 1380, 1400,
                                1420, 1450, 1480, 1500, 4000, 9000};
// How long a connection may take. It allows for one repeated SYN, which Linux sends after a second.
constexpr absl::Duration kPortTimeout = absl::Milliseconds(1500);
// TCP repeats a packet three times within this time and this many round trips.
constexpr absl::Duration kPacketTimeout = absl::Milliseconds(1500);
constexpr int kPacketRoundTrips = 8;

struct Packet {
  int bytes = 0;
  FileDescriptor socket = {};
  bool is_sent = false;
  bool has_arrived = false;
};

int SocketOption(const FileDescriptor& socket, int level, int name) {
  int value = 0;
  socklen_t size = sizeof value;
  return getsockopt(socket.get(), level, name, &value, &size) == 0 ? value : 0;
}

// Returns 0, or the errno of the connection.
int AwaitConnection(const FileDescriptor& socket, absl::Time until) {
  pollfd wait{socket.get(), POLLOUT, 0};
  const int64_t left_ms = std::max<int64_t>(absl::ToInt64Milliseconds(until - absl::Now()), 0);
  if (poll(&wait, 1, static_cast<int>(left_ms)) != 1) return ETIMEDOUT;
  return SocketOption(socket, SOL_SOCKET, SO_ERROR);
}

// Sends junk that makes one IP packet of packet->bytes, unless the kernel knows that to be too
// large.
void SendPacket(int family, bool speaks_tls, Packet* packet) {
  const int headers = family == AF_INET6 ? 72 : 52;  // with TCP's timestamps
  const int payload = packet->bytes - headers;
  if (payload > SocketOption(packet->socket, IPPROTO_TCP, TCP_MAXSEG)) return;
  std::string bytes(static_cast<size_t>(payload), '\0');
  // Begin as a TLS handshake or as HTTP/2 does. Otherwise the daemon would warn of a caller that
  // disagrees with it about TLS.
  bytes[0] = speaks_tls ? '\x16' : 'P';
  packet->is_sent = send(packet->socket.get(), bytes.data(), bytes.size(), MSG_NOSIGNAL) == payload;
}

// Whether the packet has left the socket's send queue. A reset, too, shows that it has arrived.
bool IsAcknowledged(const Packet& packet) {
  int unacknowledged = 0;
  return ioctl(packet.socket.get(), SIOCOUTQ, &unacknowledged) != 0 || unacknowledged == 0 ||
         SocketOption(packet.socket, SOL_SOCKET, SO_ERROR) != 0;
}

// Opens one connection for each size, sends its packet, and waits for the acknowledgements. Returns
// the packets that were sent.
std::vector<Packet> SendPackets(const addrinfo& to, const std::vector<int>& sizes, bool speaks_tls,
                                PortFindings* findings) {
  const absl::Time began = absl::Now();
  std::vector<Packet> packets;
  for (const int bytes : sizes) {
    FileDescriptor opened(socket(to.ai_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
    if (connect(opened.get(), to.ai_addr, to.ai_addrlen) == 0 || errno == EINPROGRESS) {
      packets.push_back({bytes, std::move(opened)});
    }
  }
  absl::Duration round_trip = kPortTimeout;
  for (Packet& packet : packets) {
    const int error = AwaitConnection(packet.socket, began + kPortTimeout);
    findings->refuses |= error == ECONNREFUSED;
    if (error != 0) continue;
    findings->accepts = true;
    round_trip = std::min(round_trip, absl::Now() - began);
    SendPacket(to.ai_family, speaks_tls, &packet);
  }
  std::erase_if(packets, [](const Packet& packet) { return !packet.is_sent; });
  const absl::Time until = absl::Now() + kPacketTimeout + kPacketRoundTrips * round_trip;
  while (!std::ranges::all_of(packets, &Packet::has_arrived) && absl::Now() < until) {
    absl::SleepFor(absl::Milliseconds(10));
    for (Packet& packet : packets) packet.has_arrived |= IsAcknowledged(packet);
  }
  return packets;
}

}  // namespace

// Blocks for some seconds. The findings say whether the port accepts or refuses connections, and
// which packet sizes vanish. `speaks_tls`: the daemon there expects TLS.
PortFindings ExaminePort(const HostPort& address, bool speaks_tls) {
  PortFindings findings;
  const absl::StatusOr<AddressList> list = ResolveAddress(address);
  if (!list.ok()) return findings;
  std::vector<int> sizes(std::begin(kPacketSizes), std::end(kPacketSizes));
  int arrives = 0;  // the largest size below the first that is lost
  // One packet may be lost by chance, or the whole network may fail meanwhile. So a second pass
  // repeats the first size that was lost, beside the one below it, and must find the same.
  for (int pass = 0; pass < 2; ++pass) {
    const std::vector<Packet> packets = SendPackets(**list, sizes, speaks_tls, &findings);
    const auto lost = std::ranges::find(packets, false, &Packet::has_arrived);
    // If even the smallest packet is lost, the size is not the cause.
    if (lost == packets.end() || lost == packets.begin()) return findings;
    arrives = std::prev(lost)->bytes;
    sizes = {arrives, lost->bytes};
  }
  findings.packet_problem = absl::StrCat(
      "packets of ", sizes[1], " bytes vanish on the way there, while those of ", arrives,
      " arrive; the MTU of the path is smaller than that of the interface: on both machines run "
      "`ip link set DEVICE mtu ",
      arrives, "`, or `sysctl net.ipv4.tcp_mtu_probing=1`");
  return findings;
}

}  // namespace weightmesh
