// How far a run is, and what limits it; plain data. The fields and values are those of
// proto/weightmesh/v1/progress.proto.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "daemon/core/base/ids.h"

namespace weightmesh {

enum class RunPhase : uint8_t { kWaiting = 1, kTraining, kFinished, kStopped, kCrashed };

struct Bottleneck {
  enum Kind : uint8_t {
    kUnknown,
    kNone,
    kLink,
    kOwner,
    kEncoding,
    kSlowTrainer,
    kCollectives,
    kBandwidthCap
  };
  static constexpr size_t kKinds = kBandwidthCap + 1;

  Kind kind = kUnknown;
  NodeId node = {};
  std::string machine = {};
  std::string finding = {};
  std::string cure = {};
  bool is_stall = false;
  bool is_awaited = false;
};

struct Incident {
  Bottleneck bottleneck = {};
  double seconds = 0;
  bool is_current = false;
};

struct LostMachine {
  NodeId node = {};
  std::string machine = {};
  uint64_t step = 0;
  bool is_back = false;
  std::string finding = {};
};

struct MachineProgress {
  NodeId node = {};
  std::string name = {};
  uint32_t live_replicas = 0;
  uint64_t steps = 0;
  double training_share = 0;
  double steps_per_second = 0;
  double wait_share = 0;
  double owned_share = 0;
  uint64_t bytes_sent = 0;
  double send_rate = 0;
  double receive_rate = 0;
};

struct LossPoint {
  double step = 0;
  double loss = 0;
};

struct RunProgress {
  std::string run_id = {};
  RunPhase phase = RunPhase::kWaiting;
  uint64_t step = 0;
  uint64_t run_steps = 0;
  double steps_per_second = 0;
  double seconds_left = 0;
  double local_steps = 0;
  double seconds = 0;
  std::optional<double> loss = {};
  Bottleneck bottleneck = {};
  Bottleneck usual_bottleneck = {};
  std::vector<MachineProgress> machines = {};
  std::vector<LossPoint> curve = {};
  std::vector<Incident> incidents = {};
  std::vector<LostMachine> lost_machines = {};
};

}  // namespace weightmesh
