// SimOptions: all inputs of a simulation. Equal options give equal traces.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/messages/run_config.h"
#include "daemon/core/node/node_core.h"

namespace weightmesh::sim {

// The operations that a fault hits: the nth one in the whole mesh (from 1; 0: none), and each other
// one with the probability `rate`.
struct Fault {
  double rate = 0;
  uint64_t nth = 0;
};

// Faults of the data plane. Lost frames are in SimOptions::frame_loss.
struct SimFaults {
  Fault delay;                                        // a frame and all later ones are delayed …
  absl::Duration delay_max = absl::Milliseconds(50);  // … by at most this
  Fault duplicate;                                    // a request, answer or cancel arrives twice
  Fault fail;                                         // a pull fails, and nothing is sent
  Fault no_room;                                      // a pull exceeds a limit of its own transport
  Fault corrupt;                                      // one bit of landed data is flipped
  Fault tear;  // the second half of the landing memory keeps its old content
  Fault stop;  // data stops half-way; the rest lands when the link is cut
};

// A node's link to the network (network.h).
struct SimLink {
  double bytes_a_second = 0;
  absl::Duration delay;      // a quarter of the round trip between two such nodes
  absl::Duration queue_max;  // what its router buffers
  double sending_part = 1;   // it sends at this part of its rate
};

struct SimOptions {
  // The seed of all random numbers, except those of the schedule, which RunConfig.seed sets.
  uint64_t seed = 1;

  // --- the mesh ---
  uint32_t nodes = 8;
  uint32_t replicas_per_node = 1;
  uint32_t spare_rows = 0;  // extra ledger rows, for trainers that join later under new names
  uint32_t seeds = 1;       // this many nodes, from the first one on, are seeds of all
  uint32_t wave = 0;        // this many nodes start at once, the next ones a second later; 0: all
  absl::Duration sync_interval = absl::Seconds(1);
  absl::Duration timer_delay;  // a daemon's timer fires this late, as on a busy machine
  uint32_t sends_per_peer_max = NodeCoreOptions{}.sends_per_peer_max;
  std::vector<std::string> sites;  // by node: where it is; none if empty or missing
  bool names_sites = true;         // false: the daemons are not told their sites
  bool equal_shares = false;       // of the first node

  // --- the run ---
  RunConfig run;  // with replicas_min 0 the run waits for all replicas
  uint32_t segments = 18;
  uint64_t segment_bytes = sizeof(double);  // for the core and the network; no such bytes exist
  uint32_t slots = 3;
  bool follows_progress = false;  // the trainers give no round deadline
  bool lets_pulls_run = false;    // overlap, async: a round may take several steps
  bool copies_first = false;      // the run begins with a copy of the first weights
  uint32_t equal_trainers = 0;    // so many trainers, from the first one on, have equal weights
  uint64_t rounds = 100;          // steps that each trainer takes before it leaves
  uint64_t agree_after = 0;       // steps after which each trainer begins a consensus; 0: never
  double epsilon = 1e-12;         // of that consensus
  ConsensusWay way = ConsensusWay::kTree;
  uint32_t gossiping_trainers = 0;  // so many, from the first one on, are too old for the tree
  absl::Duration start_timeout = absl::Minutes(10);

  // --- the data plane ---
  std::vector<SimLink> links;                           // by node; they replace the next four times
  std::map<std::string, SimLink> uplinks;               // by site: the link that its nodes share
  absl::Duration frame_delay = absl::Microseconds(50);  // least delay of a small message
  absl::Duration frame_jitter = absl::Microseconds(50);  // random extra delay; keeps the order
  absl::Duration transfer = absl::Microseconds(300);     // least time for one segment
  absl::Duration transfer_jitter = absl::Microseconds(300);
  double frame_loss = 0;  // probability that a frame is lost
  SimFaults faults;
  // How soon a source learns that a frame of a transfer was lost.
  absl::Duration loss_detected = absl::Milliseconds(20);
  // How soon the transports notice that a link hangs. Then they break it.
  absl::Duration keepalive = absl::InfiniteDuration();

  // --- the control plane ---
  absl::Duration control_delay = absl::Microseconds(300);
  absl::Duration control_jitter = absl::Microseconds(500);  // random extra delay; changes the order
  // A daemon serves one call at a time, each for this long, and a caller's first for both times.
  absl::Duration call_work;
  absl::Duration handshake_work;
  double control_loss = 0;       // probability that a request or an answer is lost
  double control_duplicate = 0;  // probability that a request arrives twice

  // --- the trainers ---
  absl::Duration doorbell = absl::Microseconds(20);  // from trainer to daemon, and back
  std::vector<absl::Duration>
      registration;  // by trainer: time to register its memory; 0 if missing
  absl::Duration attach_spread =
      absl::Milliseconds(5);  // trainers attach at random times within it
  absl::Duration publish_time = absl::Microseconds(200);
  absl::Duration mix_time = absl::Microseconds(200);
  absl::Duration step = absl::Milliseconds(10);  // time to compute a step
  double step_jitter = 0;                        // a step takes step · (1 ± this)
  double stall_chance = 0;                       // probability that a step stalls …
  absl::Duration stall_max;                      // … for at most this long
  std::vector<double> slowness;                  // by trainer: factor for its steps; 1 if missing
  double noise = 0;     // each step adds a random number within ± this to every segment
  bool single = false;  // weights and mix in fp32
  bool verify = true;   // false: trainers do not verify, to test that the ledger finds damage
  // By trainer: the step from which its weights are NaN and infinite; never if missing.
  std::vector<uint64_t> poisoned_from;
};

}  // namespace weightmesh::sim
