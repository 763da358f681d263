// RoundPlan: from whom a local replica pulls in one round, and who pulls from it. MixSummary: what
// came of that. Plain data.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

#include "daemon/core/run/run.h"

namespace weightmesh {

// Why a replica pulls a round.
enum class RoundKind : uint8_t {
  kTraining,
  kAgreement,  // without training, until the replicas agree: every pull is waited for, in any mode
  kExact,      // as kAgreement, but by the finite-time graph, which has no redirects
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
};

struct MixSummary {
  // The estimate of the consensus distance, if at least half of the pulled bytes were mixed. The
  // finite-time graph gives none, because its sources are not random.
  std::optional<double> distance;
  // In an agreement: the same estimate from every segment, when a DistanceSweep has just ended.
  std::optional<double> swept_distance;
  bool all_landed = false;  // the data of every pull came, and was intact
  bool all_finite = false;  // no pull was REFUSED
  bool any_mixed = false;
};

}  // namespace weightmesh
