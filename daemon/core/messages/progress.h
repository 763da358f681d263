// A report on a training run for its operator: how far it is, how fast it goes, and what limits it.
// core/progress builds it from what the daemons tell each other, and the command line and the web
// page show it. Plain data, which mirrors proto/weightmesh/v1/progress.proto.
//
// Speeds are of about the last ten seconds. A *share* is a fraction from 0 to 1, and rates are in
// bytes a second.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "daemon/core/base/ids.h"
#include "proto/collective.h"

namespace weightmesh {

enum class RunPhase : uint8_t {
  kWaiting = 1,  // it has not started
  kTraining,
  kFinished,  // it has reached its last step, or has named none and ended cleanly
  kStopped,   // by an operator, or cleanly before its last step
  kCrashed,   // its last trainers have failed or died, or cannot be reached
};

// What keeps the run from going faster.
struct Bottleneck {
  enum Kind : uint8_t {
    kUnknown,  // too few steps were measured
    kNone,
    kLink,         // the network
    kOwner,        // the processor of a daemon, or of a replica that computes outer steps
    kEncoding,     // compressing updates
    kSlowTrainer,  // one machine steps more slowly than the others
    kCollectives,  // the script's collectives, saves and exact averages
    kBandwidthCap  // the user's option bandwidth_mbit
  };
  static constexpr size_t kKinds = kBandwidthCap + 1;
  Kind kind = kUnknown;
  // The daemon and the name of the machine at fault. Both are empty if no machine stands out.
  NodeId node = {};
  std::string machine = {};
  std::string finding = {};  // for people: what was observed
  std::string cure = {};     // for people: what to do about it
  bool is_stall = false;     // that machine makes no steps at all
  bool is_awaited = false;   // the other machines were seen to wait for it
};

// A bottleneck that one machine has caused at some time in the run.
struct Incident {
  Bottleneck bottleneck = {};
  double seconds = 0;  // how long it has held in all
  bool is_current = false;
};

// A machine without which the run has gone on.
struct LostMachine {
  NodeId node = {};
  std::string machine = {};
  uint64_t step = 0;         // the last one that it is known to have reached
  bool is_back = false;      // it trains again, or another machine has taken its ranks
  std::string finding = {};  // for people
};

// One machine's row in the report.
struct MachineProgress {
  NodeId node = {};
  std::string name = {};
  uint32_t live_replicas = 0;
  uint64_t steps = 0;         // that its trainers have taken; a slow machine skips some
  double training_share = 0;  // `steps` as a part of all machines' steps
  double steps_per_second = 0;
  double wait_share = 0;   // of its time, spent waiting for others or in collectives
  double owned_share = 0;  // of the global model, for which it computes the outer steps
  uint64_t bytes_sent = 0;
  double send_rate = 0;
  double receive_rate = 0;
};

struct LossPoint {
  double step = 0;
  double loss = 0;
};

// How safe the checkpoints of a script under --ddp are from the loss of a machine.
struct CheckpointSafety {
  uint64_t step = 0;       // of the newest one; 0: there is none
  uint32_t machines = 0;   // that could supply it
  uint64_t safe_step = 0;  // of the newest one that would outlast any one machine; 0: none
  std::string finding = {};
};

// How much of its data a Trainer under --ddp has read.
struct SampleReport {
  collective::SampleCounts counts = {};
  std::string finding = {};  // empty if nothing is known
};

struct RunProgress {
  std::string run_id = {};
  RunPhase phase = RunPhase::kWaiting;
  uint64_t step = 0;  // the gossip round instead, if the trainers report no steps
  // The next four are 0 if they are unknown.
  uint64_t run_steps = 0;  // the step at which training ends
  double steps_per_second = 0;
  double seconds_left = 0;
  double local_steps = 0;            // optimizer steps between two syncs of a weight
  double seconds = 0;                // from the run's start until now, or until its end
  std::optional<double> loss = {};   // the mean of what the trainers report
  Bottleneck bottleneck = {};        // the present one, or the usual one if the run has ended
  Bottleneck usual_bottleneck = {};  // the one that has held longest
  std::vector<MachineProgress> machines = {};   // including those that have left
  std::vector<LossPoint> curve = {};            // the loss over time, since this daemon has joined
  std::vector<Incident> incidents = {};         // the longest first
  std::vector<LostMachine> lost_machines = {};  // the earliest first
  CheckpointSafety checkpoint = {};
  SampleReport samples = {};
};

}  // namespace weightmesh
