// What an operator asks of a job, and what daemons exchange about it; plain data.
// steering.proto and steering_record.proto in proto/weightmesh/v1 have the meaning of each field.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/job_record.h"

namespace weightmesh {

// Orders and evictions travel in every sync, so these limits bound the size of syncs.
constexpr size_t kOrdersMax = 32;
constexpr size_t kEvictionsMax = 256;
constexpr size_t kHostNameBytesMax = 255;
constexpr size_t kSteerCallsMax = 16;  // that wait for their answers on one daemon
// Below the largest number, so that a daemon can still raise it.
constexpr uint64_t kEvictionVersionMax = uint64_t{1} << 62;

// --- between daemons ---

enum class Readiness : uint8_t { kUnknown, kOpen, kDraining, kDrained, kEnding };

struct TrainerStatus {
  bool is_steerable = false;
  bool stops = false;
  uint64_t run_steps = 0;
  uint64_t local_steps = 0;
  std::string checkpoint_path = {};
  uint64_t checkpoint_step = 0;
  absl::Duration checkpoint_age = {};
  std::string checkpoint_error = {};
  std::optional<uint64_t> resume_step = {};  // set if the checkpoint has only weights
  bool stops_at_next_save = false;

  friend bool operator==(const TrainerStatus&, const TrainerStatus&) = default;
};

using OrderId = uint64_t;

struct TrainerRow {
  ReplicaId replica;
  TrainerStatus status = {};
  bool has_stopped = false;
  std::vector<OrderId> answered = {};

  friend bool operator==(const TrainerRow&, const TrainerRow&) = default;
};

enum class OrderKind : uint8_t { kCheckpoint = 1, kStop, kUndrain };

struct Order {
  OrderId id = 0;
  OrderKind kind = OrderKind::kCheckpoint;
  std::string run_id = {};
  NodeId target = {};
  NodeId origin = {};
  absl::Duration age = {};
  bool at_next_save = false;
  absl::Duration prolonged = {};

  friend bool operator==(const Order&, const Order&) = default;
};

struct Eviction {
  NodeId node;
  MachineId machine = 0;
  std::string host_name = {};
  std::string control_address = {};
  uint64_t version = 0;

  bool holds() const { return version % 2 == 1; }
  friend bool operator==(const Eviction&, const Eviction&) = default;
};

struct SteeringRecord {
  std::string host_name = {};
  Readiness readiness = Readiness::kUnknown;  // kUnknown: the sender is of an earlier release
  bool is_evicted = false;
  std::vector<TrainerRow> trainers = {};
  std::vector<Order> orders = {};
  std::vector<Eviction> evictions = {};

  friend bool operator==(const SteeringRecord&, const SteeringRecord&) = default;
};

// --- with operators ---

enum class SteerAction : uint8_t { kCheckpoint, kStop, kEvict, kAdmit, kUndrain };

struct SteerRequest {
  SteerAction action = SteerAction::kCheckpoint;
  std::string name;  // of a run or a machine
  absl::Duration wait;
  bool at_next_save = false;  // of a stop
};

enum class SaveState : uint8_t { kSaved = 1, kPending, kFailed, kUnable, kLost };

struct ReplicaSave {
  std::string run_id;
  std::string name;
  NodeId node;
  std::string host_name;
  SaveState state = SaveState::kPending;
  uint64_t step = 0;
  std::string path = {};
  std::string problem = {};
  std::optional<uint64_t> resume_step = {};  // set if the file has only weights
};

struct SteeredNode {
  NodeId node;
  std::string host_name;
  std::string control_address;
  std::string problem = {};
};

// A checkpoint and a stop fill the first two fields, and the other actions the last one.
struct SteerResult {
  std::string run_id = {};
  std::vector<ReplicaSave> replicas = {};
  std::vector<SteeredNode> nodes = {};
};

}  // namespace weightmesh
