// LostMachineLog: remembers the machines that a run has lost, and whether they came back, for
// `weightmesh status` and the final summary. Pure.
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
  enum State : uint8_t { kPresent, kLeft, kFailed, kUnreachable };

  NodeId node = {};
  std::string machine = {};
  DdpRanks ranks = {};
  uint64_t step = 0;
  State state = kPresent;
};

class LostMachineLog {
 public:
  // `replicas` are all that the run knows, also those that have ended.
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
