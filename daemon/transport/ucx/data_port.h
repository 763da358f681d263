// The TCP ports at which UCX listens for other daemons' data.
//
// UCX itself picks random ports from a range (UCX_TCP_PORT_RANGE), and tries for ever if all are
// taken. It also cannot take a port while old connections of an earlier process are in TIME_WAIT,
// so a restarted daemon would wait a minute for its port.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "daemon/transport/port_range.h"

namespace weightmesh {

// The first port of `range` that is free on the network devices (comma-separated; empty or "all":
// all devices of this host). ResourceExhausted if there is none.
absl::StatusOr<uint16_t> FindFreePort(const PortRange& range, absl::string_view devices);

// While it lives, this thread's sockets can bind ports with connections in TIME_WAIT, and their
// addresses are recorded. They get the timeout of tcp_timeout.h.
class ListenerWatch {
 public:
  ListenerWatch();
  ~ListenerWatch();
  ListenerWatch(const ListenerWatch&) = delete;
  ListenerWatch& operator=(const ListenerWatch&) = delete;

  // The recorded addresses in order, as "10.0.0.1:7474" or "[fd00::1]:7474".
  const std::vector<std::string>& addresses() const { return addresses_; }

  // For bind.
  static ListenerWatch* OfThisThread();
  void OnBound(int socket);

 private:
  std::vector<std::string> addresses_;
};

}  // namespace weightmesh
