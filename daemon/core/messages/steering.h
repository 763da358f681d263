// The plain data of *steering*: an operator's requests to checkpoint or stop a run, or to evict,
// admit or undrain a machine. It mirrors steering.proto and steering_record.proto.
//
// The operator calls any one daemon (SteerRequest). That daemon turns the request into an Order or
// an Eviction. Those spread in the SteeringRecord of every *sync*, the status message that daemons
// send each other, and so do the trainers' answers. The called daemon collects the answers into a
// SteerResult. core/steering has the logic.
//
// A *node* is one daemon, and the *mesh* is all daemons that know each other. A *replica* is one
// trainer's copy of the model in a run. To *drain* a daemon is to make its replicas leave and to
// refuse new trainers, as before maintenance. An undrain lifts that. A checkpoint order makes
// trainers save weightmesh's checkpoint. A script may also write checkpoints of its *own*, with its
// optimizer and data position.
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
constexpr size_t kSteerCallsMax = 16;  // operator calls that may wait on one daemon at a time
// The limit of Eviction::version. It is far below 2^64, so that a daemon can still raise a version
// that a peer has sent.
constexpr uint64_t kEvictionVersionMax = uint64_t{1} << 62;

// --- between daemons ---

// Whether a daemon accepts trainers.
enum class Readiness : uint8_t {
  kUnknown,   // the daemon has not reported yet
  kOpen,      // it accepts them
  kDraining,  // it refuses them, and its replicas are leaving
  kDrained,   // it refuses them, and has no replica left
  kEnding,    // it drains, and then its process ends
};

// What a trainer has told its daemon.
struct TrainerStatus {
  bool is_steerable = false;  // it obeys orders to checkpoint and to stop
  bool stops = false;         // it was asked to stop
  uint64_t run_steps = 0;     // the step at which its training ends; 0: unknown
  uint64_t local_steps = 0;   // steps between two exchanges of a weight; 0: unknown
  // Its last checkpoint. The path is empty if it has written none.
  std::string checkpoint_path = {};
  uint64_t checkpoint_step = 0;
  absl::Duration checkpoint_age = {};
  std::string checkpoint_error = {};  // why its last write has failed; empty: it has not
  // Set if that checkpoint has only weights. A restart then resumes from the script's own
  // checkpoint of this step.
  std::optional<uint64_t> resume_step = {};
  bool stops_at_next_save = false;  // it stops only after the script's next own checkpoint

  friend bool operator==(const TrainerStatus&, const TrainerStatus&) = default;
};

using OrderId = uint64_t;

// One trainer's status and answers, as its daemon reports them to the others.
struct TrainerRow {
  ReplicaId replica;
  TrainerStatus status = {};
  bool has_stopped = false;            // it has saved for a stop
  std::vector<OrderId> answered = {};  // the orders that it has answered

  friend bool operator==(const TrainerRow&, const TrainerRow&) = default;
};

enum class OrderKind : uint8_t { kCheckpoint = 1, kStop, kUndrain };

// A request on its way through the mesh. It concerns only the trainers that were attached, or the
// drain that had begun, when it was given.
struct Order {
  OrderId id = 0;
  OrderKind kind = OrderKind::kCheckpoint;
  std::string run_id = {};    // of a checkpoint or a stop
  NodeId target = {};         // of an undrain: the daemon that is to accept trainers again
  NodeId origin = {};         // the daemon that the operator has called
  absl::Duration age = {};    // since it was given; clocks need not agree
  bool at_next_save = false;  // of a stop: wait for the script's next own checkpoint
  // The highest age at which a trainer still waited for that checkpoint. The order expires so much
  // later.
  absl::Duration prolonged = {};

  friend bool operator==(const Order&, const Order&) = default;
};

// Bans a machine from the mesh, or lifts that ban.
struct Eviction {
  NodeId node;
  MachineId machine = 0;  // covers later launches on that machine, too; 0: it has no launcher
  std::string host_name = {};
  std::string control_address = {};
  // Counts the changes, and the highest version wins. Odd: evicted. Even: admitted again.
  uint64_t version = 0;

  bool holds() const { return version % 2 == 1; }  // whether the machine is banned now
  friend bool operator==(const Eviction&, const Eviction&) = default;
};

// What one daemon sends in each sync.
struct SteeringRecord {
  // About the sender.
  std::string host_name = {};
  Readiness readiness = Readiness::kUnknown;
  bool is_evicted = false;  // the sender knows that it is banned
  std::vector<TrainerRow> trainers = {};
  // About the whole mesh.
  std::vector<Order> orders = {};
  std::vector<Eviction> evictions = {};

  friend bool operator==(const SteeringRecord&, const SteeringRecord&) = default;
};

// --- with operators ---

enum class SteerAction : uint8_t { kCheckpoint, kStop, kEvict, kAdmit, kUndrain };

struct SteerRequest {
  SteerAction action = SteerAction::kCheckpoint;
  std::string name;           // of a run or a machine
  absl::Duration wait;        // after this long the call returns with what has happened so far
  bool at_next_save = false;  // of a stop
};

enum class SaveState : uint8_t {
  kSaved = 1,
  kPending,  // the trainer has not answered yet
  kFailed,
  kUnable,  // the trainer or its daemon takes no such requests
  kLost,    // it has left or died, or its daemon does not answer
};

// One replica's outcome of a checkpoint or a stop.
struct ReplicaSave {
  std::string run_id;
  std::string name;
  NodeId node;
  std::string host_name;
  SaveState state = SaveState::kPending;
  uint64_t step = 0;  // this and `path`: if it has saved
  std::string path = {};
  std::string problem = {};                  // otherwise the reason, for people
  std::optional<uint64_t> resume_step = {};  // as in TrainerStatus
};

// One daemon's outcome of an eviction, an admission or an undrain.
struct SteeredNode {
  NodeId node;
  std::string host_name;
  std::string control_address;
  std::string problem = {};  // why the action is not complete there; empty: it is
};

// A checkpoint and a stop fill the first two fields, and the other actions the last one.
struct SteerResult {
  std::string run_id = {};
  std::vector<ReplicaSave> replicas = {};
  std::vector<SteeredNode> nodes = {};
};

}  // namespace weightmesh
