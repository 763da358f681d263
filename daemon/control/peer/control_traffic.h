// ControlTraffic: counts this daemon's gRPC calls to and from other daemons, and their bytes, for
// the metrics. The streams that carry weights are not counted. Any thread.
#pragma once

#include <atomic>
#include <cstdint>

namespace weightmesh {

// The bytes are those of the messages, without the headers of gRPC, TLS and TCP.
struct ControlTraffic {
  static ControlTraffic& OfProcess() {
    static ControlTraffic traffic;
    return traffic;
  }

  // A call was answered.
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
