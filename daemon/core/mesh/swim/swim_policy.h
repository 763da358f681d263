// The numbers of the failure detector as pure functions, each with its source; any thread.
//
// SWIM: A. Das, I. Gupta, A. Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process
// Group Membership Protocol", DSN 2002. Lifeguard: A. Dadgar, J. Phillips, J. Currey, "Lifeguard:
// Local Health Awareness for More Accurate Failure Detection", DSN-W 2018. The scalings by log10
// and log2 of the number of nodes are those of hashicorp/memberlist.
#pragma once

#include <cstddef>
#include <cstdint>

#include "absl/time/time.h"
#include "daemon/core/messages/swim_message.h"

namespace weightmesh::swim {

// OptionsFor gives the times; the other defaults are here.
struct SwimOptions {
  // --- failure detection ---
  // A node probes one other each interval. The probe must be answered within probe_timeout;
  // otherwise others are asked to try, for the rest of the interval.
  absl::Duration probe_interval;
  absl::Duration probe_timeout;
  uint32_t indirect_probes = 3;
  // How long a suspect may take to refute: see SuspicionMin and SuspicionMax. The floor protects a
  // node of a small mesh that stood still for half the detection target.
  double suspicion_mult = 0;
  absl::Duration suspicion_floor;
  double suspicion_max_mult = 0;
  // With so many accusers after the first the timeout is at its minimum. Below kAccusersMax.
  uint32_t confirmations = 3;
  // The local health score stays below this; 1 switches it off.
  uint32_t health_max = 8;
  // Every message to a suspect tells it that it is suspected.
  bool buddy = true;
  // After a node stood still itself, it suspects nobody for the silence of that time.
  bool stall_awareness = true;
  // A mesh of at least this size probes in a ring (swim.h). Below it, random probes do as well.
  size_t settled_nodes_min = 8;

  // --- dissemination ---
  // While there is news, each interval it goes to so many random nodes, besides the probed ones.
  absl::Duration gossip_interval;
  uint32_t gossip_fanout = 3;
  // memberlist uses 4. A refutation must reach every node, so this is higher.
  uint32_t retransmit_mult = 6;
  // Limit for the updates in one message.
  size_t message_bytes_max = 8192;
  // The base of PushPullInterval.
  absl::Duration push_pull_interval;

  // --- limits ---
  // Limit for all known nodes, including this one and the dead.
  uint32_t nodes_max = 4096;
  // Nodes that are dead or have left are remembered for so long, and at most so many of them.
  absl::Duration dead_kept = absl::Minutes(10);
  uint32_t dead_max = 1024;
  // Less than half of message_bytes_max: every update must fit.
  size_t record_bytes_max = 4000;
};

constexpr absl::Duration kDetectionTargetDefault = absl::Seconds(3);
// The number of nodes for which the detection target is meant.
constexpr size_t kDetectionTargetNodes = 64;
constexpr absl::Duration kProbeIntervalMin = absl::Milliseconds(50);

// Options for which half of all deaths are known within `detection_target`, in a mesh of
// kDetectionTargetNodes nodes. All times are shares of the probe interval, so ExpectedDetection is
// proportional to it.
SwimOptions OptionsFor(absl::Duration detection_target);
// The same without Lifeguard's refinements, to measure what they achieve.
SwimOptions WithoutLifeguard(SwimOptions options);

// Whether news of a node replaces what this node believes of it. The higher incarnation wins, and
// within one incarnation the later of alive, suspect, dead, left. SWIM section 4.2, except that a
// dead node can return. This is a total order, so views converge whatever order the news comes in.
bool Overrides(uint64_t incarnation, MemberState state, uint64_t known_incarnation,
               MemberState known_state);

// Least and longest time from suspicion to death among `nodes` nodes: memberlist's
// mult · max(1, log10(n)) · interval, at least the floor; and max_mult times that.
absl::Duration SuspicionMin(const SwimOptions& options, size_t nodes);
absl::Duration SuspicionMax(const SwimOptions& options, size_t nodes);
// How many accusers after the first are wanted. A small mesh has no more than n − 2: all nodes
// except the first accuser and the suspect.
uint32_t ConfirmationsWanted(const SwimOptions& options, size_t nodes);
// Lifeguard section III.B: max − (max − min) · log(c + 1) / log(k + 1) after c of k confirmations.
absl::Duration SuspicionTimeout(absl::Duration min, absl::Duration max, uint32_t confirmations,
                                uint32_t wanted);

// SWIM section 4.1: λ · log n messages reach all; memberlist's λ · ceil(log10(n + 1)).
uint32_t RetransmitLimit(uint32_t mult, size_t nodes);

// memberlist's scale: the base interval up to 32 nodes, and one more of it for each doubling.
absl::Duration PushPullInterval(absl::Duration interval, size_t nodes);

// Lifeguard section III.A: interval and timeout of probes grow with the local health score.
absl::Duration ScaledByHealth(absl::Duration time, uint32_t score);

// Time for an indirect probe. It is shorter than the timeout of the node that asked, so that a nack
// arrives in time: Lifeguard section III.A sends it at 80 % of the timeout.
absl::Duration RelayTimeout(absl::Duration timeout);

// Time until news has reached nearly all nodes. Each interval every node that has the news tells
// gossip_fanout others.
absl::Duration DisseminationTime(const SwimOptions& options, size_t nodes);

// Time from a crash until half of the other nodes know of it. The sum of: the wait for the first
// probe (the median of the earliest of n − 1 probers, which each reach every node once in n − 1
// intervals), the interval in which that probe fails, the suspicion with one more accuser each
// interval, and half of the dissemination.
absl::Duration ExpectedDetection(const SwimOptions& options, size_t nodes);

}  // namespace weightmesh::swim
