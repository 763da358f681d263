// Contribution: one replica's change to one *piece* (a tile of one tensor), as an input of the
// outer optimizer. Replicas behind one uplink may have averaged their updates already. Such a *sum*
// is one contribution with a higher weight. The functions here take votes and medians over the
// contributions to one piece.
#pragma once

#include <algorithm>
#include <functional>
#include <vector>

#include "client/src/sync/global/format/message.h"

namespace weightmesh::client::global {

struct Contribution {
  bool HasAnyFlag(uint8_t flags) const { return (code.flags() & flags) != 0; }
  // The script has loaded other weights, as in a rollback to a checkpoint.
  bool is_reset() const { return HasAnyFlag(kReset); }
  // A smaller load also counts as a vote for the others' rollback.
  bool supports_reset() const { return HasAnyFlag(kReset | kLoaded); }

  const UpdateMessage* update;  // the message that has brought it
  PieceCode code;               // the quantized values
  double steps;                 // the local steps that it covers
  double normal_rms;            // the size of the sender's largest normal update of any piece
  double weight;                // how many replicas it stands for
  double mass;     // the same, but each counts by its samples, relative to the mean of all
  double spread;   // of a sum: the mean norm of its updates over the norm of their mean
  double rms = 0;  // of its values, once DropNonFinite has measured it
  std::vector<PieceCode> steps_to_undo = {};  // of a reset: the outer steps that have overtaken it
};
using Contributions = std::vector<Contribution>;

// Whether more than half of the replicas pass `test`. At least `replicas` count as voters.
template <typename Test>
bool IsMajority(const Contributions& contributions, double replicas, const Test& test) {
  double all = 0;
  double passed = 0;
  for (const Contribution& each : contributions) {
    all += each.weight;
    if (std::invoke(test, each)) passed += each.weight;
  }
  return 2 * passed > std::max(all, replicas);
}

// The lower median, if the count is even. REQUIRES: there is a contribution.
template <typename Projection>
double Median(Contributions contributions, Projection of) {
  const auto middle = contributions.begin() + (std::ssize(contributions) - 1) / 2;
  std::ranges::nth_element(contributions, middle, {}, of);
  return std::invoke(of, *middle);
}

// The upper median of the replicas' `normal_rms`, so that of two replicas the calmer
// one cannot clip the other. Replicas that never move are ignored.
inline double MedianNormalRms(Contributions contributions) {
  std::erase_if(contributions, [](const Contribution& each) { return !(each.normal_rms > 0); });
  return contributions.empty()
             ? 0
             : -Median(contributions, [](const Contribution& each) { return -each.normal_rms; });
}

}  // namespace weightmesh::client::global
