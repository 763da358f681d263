// SiteDistance: a replica's estimate of the consensus distance in rounds that follow sites; pure.
//
// Most pulls of such a round come from the own site, which may be much nearer than the others. So
// the own site and the other sites are measured apart, and each counts by its number of replicas
// (stratified sampling). If a round has no pull of one kind, the last such pulls stand in.
#pragma once

#include <cstdint>

#include "daemon/core/run/run.h"

namespace weightmesh {

// Replicas are numbers in the run's list of members. REQUIRES: `view` has sites, and contains them.
class SiteDistance {
 public:
  // A pull of `bytes` was mixed.
  void Add(const RoundView& view, uint32_t own, uint32_t source, double difference_squared,
           uint64_t bytes);
  // Ends the round. Returns (1/n)·Σ‖xᵢ − x̄‖² for each byte of the model.
  double EndRound(const RoundView& view);

 private:
  struct Stratum {
    double sum = 0;      // of this round's pulls, each times the replicas that it stands for
    uint64_t bytes = 0;  // of those pulls
    double sum_a_byte = 0;
  };

  Stratum own_site_;
  Stratum other_sites_;
};

}  // namespace weightmesh
