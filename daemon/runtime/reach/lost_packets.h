// Finds out what becomes of packets to a control port. Any thread; blocks for some seconds.
//
// A tunnel with a small MTU drops large packets, and if the ICMP message about that is dropped,
// too, TCP repeats them for ever. Connections then open and small calls work, but nothing large
// arrives.
#pragma once

#include <string>

#include "daemon/control/base/address.h"

namespace weightmesh {

struct PortFindings {
  bool accepts = false;  // connections
  bool refuses = false;  // its machine answers that nothing listens there
  // Which sizes of packets vanish on the way there, and after a semicolon the cure. Empty: none.
  std::string packet_problem;
};

// Sends one packet of each of several sizes, and sees which of them the other kernel acknowledges.
// The daemon there takes them for bad handshakes.
PortFindings ExaminePort(const HostPort& address, bool speaks_tls);

}  // namespace weightmesh
