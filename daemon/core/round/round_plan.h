// RoundPlan: from whom a local replica pulls in one round, and who pulls from it. MixSummary: what
// came of that. Plain data.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "daemon/core/run/run.h"
#include "proto/exact_mean.h"

namespace weightmesh {

// Why a replica pulls a round.
enum class RoundKind : uint8_t {
  kTraining,
  kAgreement,  // without training, until the replicas agree: every pull is waited for, in any mode
  kExact,      // of exact_agreement.h: a pull takes any later round, too, and is never redirected
  // The replica joins and has no round yet: it pulls the newest snapshot of each source, and waits
  // for every pull, in any mode.
  kCatchUp,
  kFirstCopy,  // one pass of first_copy.h: every pull is waited for, and there are no redirects
};

struct RoundPlan {
  Round round{};  // for kCatchUp it only names the collect; kFirstCopy: the weights' tag
  RoundKind kind = RoundKind::kTraining;
  std::shared_ptr<const RoundView> view;
  // As numbers in the run's roster; the replica's own number means nobody. The row of a segment's
  // nth partners is nth × segments + segment.
  std::vector<Partners> partners;
  double alpha = 0;  // the mixing weight of each pull
  StepRecord record = {};
  TreeDelivery tree = {};  // without the repeats
  // The replica neither trains nor pulls, so its snapshot would hold back the readers that train.
  // They get only the record, and pass over the replica.
  bool is_idle = false;
};

// Whether the replica waits in a consensus, as far as this node knows, while others train `round`.
inline bool IsIdleIn(const ReplicaInfo& info, Round round) {
  return AwaitsTree(info) && info.ready_from <= round;
}

// Whether the two have rounds of their own, because one is ahead (core/consensus/head_start.h).
inline bool AreParted(const ReplicaInfo& one, const ReplicaInfo& other) {
  return one.attendance.is_ahead != other.attendance.is_ahead;
}

struct MixSummary {
  // In an agreement: the estimate of the consensus distance, when a DistanceSweep has just ended.
  std::optional<double> swept_distance;
  bool all_landed = false;  // the data of every pull came, and was intact
  bool all_finite = false;  // no pull was REFUSED
};

}  // namespace weightmesh
