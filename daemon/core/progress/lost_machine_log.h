// LostMachineLog: remembers the machines that a run has lost, at which step and why, and whether
// they came back. The run trains on without them, so the user would otherwise not notice.
// `weightmesh status` and the final summary show the list.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

#include "daemon/core/messages/pace.h"
#include "daemon/core/messages/progress.h"

namespace weightmesh {

constexpr size_t kLostMachinesMax = 64;  // bounds the memory of a long run on spot machines

// What has become of a replica that has been in the run.
struct ReplicaFate {
  enum State : uint8_t {
    kPresent,
    kLeft,         // its script has ended normally
    kFailed,       // its trainer has failed or was killed
    kUnreachable,  // its daemon has died or is cut off
  };

  NodeId node = {};          // its daemon
  std::string machine = {};  // the name, for people
  DdpRanks ranks = {};       // its process ranks under --ddp
  uint64_t step = 0;         // the last one that it is known to have reached
  State state = kPresent;
};

class LostMachineLog {
 public:
  // Call it regularly with all replicas that the run knows, including those that have ended.
  void Update(const std::vector<ReplicaFate>& replicas);
  // The earliest first.
  std::vector<LostMachine> List() const;

 private:
  struct Entry {
    ReplicaFate replica;
    bool is_back = false;
  };

  std::vector<Entry> entries_;  // by step
};

}  // namespace weightmesh
