// What daemons tell each other about nodes and runs, as in peer.proto; plain data.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/attendance.h"
#include "daemon/core/messages/job_record.h"
#include "daemon/core/messages/link_share.h"
#include "daemon/core/messages/pace.h"
#include "daemon/core/messages/run_config.h"
#include "daemon/core/messages/scalars.h"
#include "daemon/core/messages/steering.h"
#include "daemon/core/messages/transfer_member.h"
#include "proto/mail.h"
#include "proto/step_record.h"

namespace weightmesh {

// Fields as NodeInfo of proto/weightmesh/v1/peer.proto.
struct NodeInfo {
  NodeId node_id;
  SessionId session = 0;
  std::string control_address;
  std::string version;

  friend bool operator==(const NodeInfo&, const NodeInfo&) = default;
};

// Values as ReplicaState of peer.proto.
enum class ReplicaState : uint32_t {
  kWaiting = 1,
  kActive = 2,
  kLeft = 3,
  kDead = 4,
  kJoining = 5,
  kDraining = 6
};
const char* ReplicaStateName(ReplicaState state);  // "waiting", …
// Whether such a replica publishes rounds and mixes them.
constexpr bool TakesPart(ReplicaState state) {
  return state == ReplicaState::kActive || state == ReplicaState::kDraining;
}
// Whether such a replica has a trainer.
constexpr bool IsLive(ReplicaState state) {
  return state != ReplicaState::kLeft && state != ReplicaState::kDead;
}

constexpr size_t kSiteBytesMax = 63;  // of a site's name

// The bytes of segments that a replica has moved. A transfer counts if either end names a site.
struct SiteTraffic {
  uint64_t from_own_site = 0;
  uint64_t from_other_sites = 0;
  uint64_t to_other_sites = 0;
};

struct ReplicaInfo {
  ReplicaId replica_id;
  std::string name;
  ReplicaState state = ReplicaState::kWaiting;
  Round published_round{};
  Round mixed_round{};
  // Grows with each trainer that attaches to its daemon's process. Of several trainers with one
  // name the newest one counts.
  uint64_t life = 0;
  // The replica takes part in the rounds from active_from (kNoRound: from the start of the run)
  // until before left_at (kNoRound: no end is known).
  Round active_from{};
  Round left_at{};
  // For a replica that exchanges without training until all agree (core/consensus/agreement.h): a
  // round after which it was near enough to the others, and the round after which it may stop.
  // kNoRound: it is not near enough yet.
  Round content_at{};
  Round stops_after{};
  double consensus_distance = 0;  // its estimate of (1/n)·Σ‖xᵢ − x̄‖² at that time
  // Of its newest exact agreement (core/consensus/exact_agreement.h).
  Round ready_from{};       // it waits for the tree from this round on; kNoRound: it has withdrawn
  Round tree_ended_at{};    // the last round of the tree, once the replica has mixed it
  Round gossips_in{};       // the last round in which it has agreed without the tree
  uint64_t tree_hash = 0;   // of its weights and the members, at tree_ended_at
  uint64_t tree_beats = 0;  // grows while its data moves in a tree
  // Of a founder that begins with a copy (core/replica/first_copy.h): a hash of the initial weights
  // that it has now, and whether it still takes part in the copy.
  uint64_t weights_tag = 0;
  bool copies = false;
  // Of a run that counts steps: the step of those weights, and the record of the newest snapshot.
  uint64_t first_step = 0;
  StepRecord record = {};
  // The site of its daemon (core/run/sites.h); empty: none is named.
  std::string site = {};
  // In an agreement: the round from which the replica is ready to ignore the sites.
  Round uniform_from{};
  SiteTraffic site_traffic = {};
  bool is_outdated = false;                  // see core/consensus/staleness_tracker.h
  bool is_foreign = false;                   // all steps of first_step were taken in another run
  std::vector<ReportedScalar> scalars = {};  // as AddScalar admits them
  // False: its daemon has --equal-shares, or its trainer keeps a global model.
  bool takes_shares = false;
  LinkShare share = {};
  Attendance attendance = {};
  mail::Report global_part = {};
  Pace pace = {};
};

// Whether a joiner may take the replica's weights, step and state.
inline bool HasRunsWeights(const ReplicaInfo& info) {
  return !info.is_outdated && !info.attendance.is_ahead;
}

// Whether the replica is in an exact agreement, and has not ended its tree.
inline bool AwaitsTree(const ReplicaInfo& info) { return info.ready_from > info.tree_ended_at; }

// Larger than every real distance, and small enough that a sum of thousands stays finite.
constexpr double kDistanceMax = 1e300;
// A distance that another daemon or a trainer's memory tells may be any number, or NaN.
constexpr double ClampDistance(double distance) {
  return distance >= 0 && distance <= kDistanceMax ? distance : kDistanceMax;
}

// The longest time that a daemon may report for one round.
constexpr absl::Duration kRoundTimeMax = absl::Hours(1);
// The longest time that a daemon may report as the age of a run: ten years.
constexpr absl::Duration kRunAgeMax = absl::Hours(24 * 3653);

// Fields as RunState of peer.proto.
struct RunState {
  std::string run_id;
  FoundingRecord founding;
  bool started = false;
  bool ended = false;
  bool crowded = false;
  std::vector<ReplicaId> founders;  // may be left out
  uint64_t founders_digest = 0;     // ViewDigest of the founders; 0 before the start
  uint64_t waiting_digest = 0;
  uint64_t view_digest = 0;
  Round newest_round{};
  absl::Duration round_time;
  absl::Duration age;
  std::vector<ReplicaInfo> replicas;
  std::vector<ReplicaInfo> gone;
  // Replicas whose rows this release cannot read, so what it knew of them still holds; and why it
  // cannot read the first one.
  std::vector<ReplicaId> unread;
  std::string unread_reason;
  uint64_t origin = 0;
  uint32_t holders = 0;

  // The digest is sent only in the place of the list.
  uint64_t SentFoundersDigest() const { return founders.empty() ? founders_digest : 0; }
};

// A part of a message that was left out, because this release cannot read it, or it is impossible.
struct UnreadRun {
  std::string run_id;
  std::string reason;
};

// What a daemon tells another about routes (core/paths/routes.h), as in SyncMessage of peer.proto.
struct RouteHints {
  bool asks_to_wait = false;
  bool relays = false;
};

struct SyncMessage {
  NodeInfo self;
  // In a call: the only node that may answer. Zero: any node at the address may.
  NodeId meant_for;
  // Counts the messages of this process, so that the receiver can ignore outdated ones.
  uint64_t sequence = 0;
  absl::Duration uptime;         // of this process
  uint64_t generation = 0;       // of this process (core/mesh/tenure.h)
  uint64_t your_generation = 0;  // in an answer: the caller's, if it does not know its own yet
  std::vector<RunState> runs;
  std::vector<UnreadRun> unread;  // runs that were left out, or some of whose replicas were
  RouteHints hints = {};
  JobRecord job = {};
  std::vector<TransferMember> transfers = {};
  SteeringRecord steering = {};
};

}  // namespace weightmesh
