// Estimates the *consensus distance*, the replicas' mean squared distance from their average, in a
// run with *sites* (groups of machines that share an uplink). That distance equals the mean over
// all replicas i of (1/2n)·Σⱼ‖xᵢ − xⱼ‖².
//
// Replica i samples the inner sum from the peers j that it pulls weights from in gossip. Most of
// those are in its own site, whose weights may be much closer than the others'. So the own site and
// the other sites are two *strata*, which are sampled separately and weighted by their sizes.
#include "daemon/core/sink/site_distance.h"

namespace weightmesh {

// Each pull is weighted by the number of replicas that it stands for. In the own site those are all
// others there. A source elsewhere is drawn by choosing a random other site, and then a random
// replica in it.
void SiteDistance::Add(const RoundView& view, uint32_t own, uint32_t source,
                       double difference_squared, uint64_t bytes) {
  const bool is_near = view.SiteOf(source, own) == SourceSite::kOwn;
  const double size = view.view().SiteSize(view.RankOf(source));
  Stratum& stratum = is_near ? own_site_ : other_sites_;
  const double represented = is_near ? size - 1 : size * (view.view().sites() - 1);
  stratum.sum += difference_squared * represented;
  stratum.bytes += bytes;
}

// Returns the estimate for each byte of the model. A stratum without pulls keeps its last value.
double SiteDistance::EndRound(const RoundView& view) {
  for (Stratum* stratum : {&own_site_, &other_sites_}) {
    if (stratum->bytes == 0) continue;
    stratum->sum_per_byte = stratum->sum / static_cast<double>(stratum->bytes);
    stratum->sum = 0;
    stratum->bytes = 0;
  }
  return (own_site_.sum_per_byte + other_sites_.sum_per_byte) / (2.0 * view.size());
}

}  // namespace weightmesh
