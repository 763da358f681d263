// Pace: how fast a replica trains, and where its time goes. Its daemon measures that, and sends it
// to the other daemons in every *sync*, their regular status message. So any daemon can show a
// run's progress and name its bottleneck (core/progress). Plain data, which mirrors pace.proto.
//
// Here a *share* is a fraction of the time, from 0 to 1. Rates are in bytes a second.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>

#include "proto/collective.h"

namespace weightmesh {

// Bounds the length of Pace::sources, which travels in every sync.
constexpr size_t kPaceSourcesMax = 128;

// What a trainer does at this moment.
enum class TrainerActivity : uint8_t {
  kUnknown,
  kWorking,    // the script runs its own code
  kWaiting,    // it waits for other machines, in a collective or before a step
  kAveraging,  // it takes part in an exact average of all replicas
};

// The process ranks of `weightmesh run --ddp` that form one replica.
struct DdpRanks {
  uint32_t first = 0;
  uint32_t count = 0;           // 0: the trainer does not run under --ddp
  float step_seconds = 0;       // their usual step, without waits
  bool have_timed_out = false;  // the other machines gave up waiting, and train on without them
  uint64_t stored_step = 0;     // of the script's newest checkpoint that this machine could supply
  collective::SampleCounts samples = {};  // of the whole job, if it deals its work
  friend bool operator==(const DdpRanks&, const DdpRanks&) = default;
};

// How busy the daemon's links to its peers are. A link is busy while sent data is unconfirmed.
struct LinkLoad {
  float busy_share = 0;  // of all time, in which any link is busy
  // The rest counts only the time in which the trainer waits or averages.
  float awaited_share = 0;  // in which the busiest link is busy
  float best_rate = 0;      // of the fastest link
  uint64_t slow_node = 0;   // the low half of the busiest link's NodeId, if it is much slower
  friend bool operator==(const LinkLoad&, const LinkLoad&) = default;
};

struct Pace {
  // Since the trainer has attached to its daemon.
  uint64_t steps = 0;  // that it has taken; 0: it has reported nothing
  uint64_t bytes_sent = 0;
  uint64_t run_step = 0;  // the step of the run that it has reached
  bool has_failed = false;
  uint32_t idle_seconds = 0;  // how long it has made no step, if that is unusual

  // The rest covers the last seconds.
  float steps_per_second = 0;
  float wait_share = 0;        // waiting for other replicas
  float encoding_share = 0;    // compressing updates
  float collective_share = 0;  // in the script's collectives, saves and exact averages
  float owner_share = 0;       // computing outer steps for its slice of the global model
  // The optimizer steps between two syncs of a weight; 0 without a global model. The next two are
  // the least values that the encoding time and the user's bandwidth cap allow.
  float local_steps = 0;
  float encoding_steps = 0;
  float cap_steps = 0;
  std::optional<float> loss = {};
  float send_rate = 0;
  float receive_rate = 0;
  float best_link_rate = 0;  // to the peer that receives fastest, while data is on its way
  uint64_t slow_node = 0;    // the low half of the slowest receiver's NodeId, if it stands out
  // One byte for each replica: how much of receive_rate comes from it, with 255 for the largest
  // source. `view` is a digest of the list of replicas to which the bytes refer.
  std::string sources = {};
  uint32_t view = 0;
  bool is_starved = false;  // the daemon waits so long for a processor that messages are delayed
  TrainerActivity activity = TrainerActivity::kUnknown;
  uint32_t activity_seconds = 0;  // for how long `activity` has lasted
  DdpRanks ranks = {};
  std::optional<LinkLoad> link_load = {};

  friend bool operator==(const Pace&, const Pace&) = default;
};

// Clamps `number` to [0, most], and turns NaN into 0. A number from a trainer or a peer may be
// anything.
constexpr float UpTo(double most, double number) {
  if (number > most) return static_cast<float>(most);
  return static_cast<float>(number > 0 ? number : 0);
}
// The limit for UpTo where there is no natural one. It is beyond any real rate or count, and far
// from overflowing a float.
constexpr double kPaceNumberMax = 1e15;

}  // namespace weightmesh
