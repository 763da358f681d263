// ControlTraffic: counts this daemon's gRPC calls to and from other daemons, and their bytes, for
// the metrics. The streams that carry weights are not counted. Any thread may use it.
#pragma once

#include <atomic>
#include <cstdint>

namespace weightmesh {

// The bytes are those of the messages, without the headers of gRPC, TLS and TCP.
struct ControlTraffic {
  // The one instance, which the daemon's gRPC client and server both count in.
  static ControlTraffic& OfProcess() {
    static ControlTraffic traffic;
    return traffic;
  }

  // Counts one answered call, with the bytes that this daemon has sent and received in it.
  void Count(uint64_t sent, uint64_t received) {
    ++calls;
    bytes_sent += sent;
    bytes_received += received;
  }

  std::atomic<uint64_t> calls = 0;
  std::atomic<uint64_t> bytes_sent = 0;
  std::atomic<uint64_t> bytes_received = 0;
};

}  // namespace weightmesh
