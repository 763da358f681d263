// Diagnoses why another daemon's TCP port does not work, for a message to the user. It finds a
// closed port, and a network that silently drops large packets. Any thread; it blocks for some
// seconds.
//
// A VPN with a small MTU drops large packets. If the ICMP message about that is dropped, too, TCP
// repeats them for ever. Connections then open and small calls work, but nothing large arrives.
#pragma once

#include <string>

#include "daemon/control/base/address.h"

namespace weightmesh {

struct PortFindings {
  bool accepts = false;  // the port accepts connections
  bool refuses = false;  // its machine answers that nothing listens there
  // Which sizes of packets vanish on the way there, and after a semicolon what to do. Empty: none.
  std::string packet_problem;
};

// Sends one packet of each of several sizes, and sees which of them the other kernel acknowledges.
// The daemon there takes them for bad handshakes. `speaks_tls`: it expects TLS.
PortFindings ExaminePort(const HostPort& address, bool speaks_tls);

}  // namespace weightmesh
