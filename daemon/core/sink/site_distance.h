// SiteDistance: a replica's estimate of the *consensus distance*, the replicas' mean squared
// distance from their average. It comes from the differences to the peers whose weights the replica
// pulls in a gossip round. This class is for runs with *sites*, groups of machines that share an
// uplink.
//
// There most pulls come from the own site, whose weights may be much closer than the others'. So
// the own site and the other sites are measured separately, and each counts by its number of
// replicas (stratified sampling). If a round has no pull of one kind, the last such pulls stand in.
#pragma once

#include <cstdint>

#include "daemon/core/run/run.h"

namespace weightmesh {

// Replicas are named by their numbers in the run's list of members. REQUIRES: `view`, the list of
// the round's replicas, has sites and contains them.
class SiteDistance {
 public:
  // The replica `own` has pulled `bytes` of weights from `source`, which differ from its own by
  // that squared norm.
  void Add(const RoundView& view, uint32_t own, uint32_t source, double difference_squared,
           uint64_t bytes);
  // Ends the round. Returns (1/n)·Σ‖xᵢ − x̄‖² for each byte of the model.
  double EndRound(const RoundView& view);

 private:
  struct Stratum {
    double sum = 0;           // of this round's pulls, each times the replicas that it stands for
    uint64_t bytes = 0;       // of those pulls
    double sum_per_byte = 0;  // sum / bytes, of the last round that had such pulls
  };

  Stratum own_site_;
  Stratum other_sites_;
};

}  // namespace weightmesh
