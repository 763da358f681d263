// Splicer: copies the bytes of *tunnels*, which carry gRPC connections to daemons that cannot be
// dialed. On this daemon a tunnel has two *ends*, each a Pipe: a local socket, or a gRPC stream to
// another daemon. What is read from one end is written to the other.
//
// It has a thread of its own, because tunnels may carry all of a model's weights. One thread at a
// time may call its methods.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <thread>

#include "absl/status/statusor.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/paths/relay_pace.h"
#include "daemon/mem/file_descriptor.h"
#include "daemon/runtime/loop/executor.h"
#include "daemon/runtime/loop/timer.h"
#include "daemon/transport/stream/pipe.h"

namespace weightmesh {

class Splicer {
 public:
  // Beyond these numbers a tunnel is refused. Two daemons that train together through a relay have
  // four tunnels there.
  static constexpr size_t kTunnelsMax = 4096;
  static constexpr size_t kTunnelsPerOwnerMax = 1024;

  struct Tunnel {
    std::array<std::shared_ptr<Pipe>, 2> ends;
    NodeId owner;             // the daemon that has asked for it
    bool is_relayed = false;  // it leads from one other daemon to another
  };

  // `relay_bytes_per_second` limits all relayed tunnels together; 0: there will be none.
  // ResourceExhausted when descriptors or threads run out.
  static absl::StatusOr<std::unique_ptr<Splicer>> Start(double relay_bytes_per_second);
  ~Splicer();  // breaks off all tunnels

  // Wraps a socket as an end for Join.
  std::shared_ptr<Pipe> PipeOver(FileDescriptor socket);
  // Begins to copy between the tunnel's ends. When one has ended, the other one is closed.
  void Join(Tunnel tunnel);

 private:
  struct Joined {
    Tunnel tunnel;
    std::array<absl::Time, 2> read_at = {};       // when the rate limit lets each end be read again
    absl::Time drop_at = absl::InfiniteFuture();  // set once one end has ended
  };

  Splicer(std::unique_ptr<Executor> executor, double relay_bytes_per_second);
  // On the splicer's thread.
  void Add(Tunnel tunnel);
  void PumpSoon(uint64_t id);
  // Copies in both directions, and frees the tunnel when it has ended.
  void Pump(uint64_t id);
  // Copies from the end `from` to the other one.
  void CopyFrom(uint64_t id, Joined* joined, size_t from);
  void PumpAt(absl::Time time, uint64_t id);
  void OnTimer();

  const std::unique_ptr<Executor> executor_;
  std::unique_ptr<Timer> timer_;
  std::optional<RelayPace> rate_limit_;  // of all relayed tunnels together
  std::map<uint64_t, Joined> tunnels_;
  std::map<NodeId, size_t> by_owner_;              // the number of tunnels
  size_t relayed_ = 0;                             // likewise
  std::set<std::pair<absl::Time, uint64_t>> due_;  // when to pump which tunnel
  uint64_t last_id_ = 0;
  std::thread thread_;
};

}  // namespace weightmesh
