// Splicer: joins pairs of pipes, so that what one reads the other writes. It has a thread of its
// own, since tunnels carry segments. One thread at a time calls its methods.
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

  // An end for Join.
  std::shared_ptr<Pipe> PipeOver(FileDescriptor socket);
  // When one end has ended, the other one is closed.
  void Join(Tunnel tunnel);

 private:
  struct Joined {
    Tunnel tunnel;
    std::array<absl::Time, 2> read_at = {};  // when each end may be read again
    absl::Time drop_at = absl::InfiniteFuture();
  };

  Splicer(std::unique_ptr<Executor> executor, double relay_bytes_per_second);
  // On the splicer's thread.
  void Add(Tunnel tunnel);
  void PumpSoon(uint64_t id);
  void Pump(uint64_t id);
  void Pass(uint64_t id, Joined* joined, size_t from);
  void PumpAt(absl::Time time, uint64_t id);
  void OnTimer();

  const std::unique_ptr<Executor> executor_;
  std::unique_ptr<Timer> timer_;
  std::optional<RelayPace> pace_;
  std::map<uint64_t, Joined> tunnels_;
  std::map<NodeId, size_t> by_owner_;
  size_t relayed_ = 0;
  std::set<std::pair<absl::Time, uint64_t>> due_;
  uint64_t last_id_ = 0;
  std::thread thread_;
};

}  // namespace weightmesh
