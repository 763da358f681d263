// Estimates how far the replicas' weights are apart when gossip prefers peers in the same site
// (site_distance.h). That *consensus distance* is the mean over all replicas i of (1/2n)·Σⱼ‖xᵢ −
// xⱼ‖². The own site and the other sites are sampled separately, and weighted by their sizes.
#include "daemon/core/sink/site_distance.h"

namespace weightmesh {

// A source at another site is uniformly random within a uniformly random site.
void SiteDistance::Add(const RoundView& view, uint32_t own, uint32_t source,
                       double difference_squared, uint64_t bytes) {
  const bool is_near = view.SiteOf(source, own) == SourceSite::kOwn;
  const double size = view.view().SiteSize(view.RankOf(source));
  Stratum& stratum = is_near ? own_site_ : other_sites_;
  stratum.sum += difference_squared * (is_near ? size - 1 : size * (view.view().sites() - 1));
  stratum.bytes += bytes;
}

double SiteDistance::EndRound(const RoundView& view) {
  for (Stratum* stratum : {&own_site_, &other_sites_}) {
    if (stratum->bytes > 0) *stratum = {0, 0, stratum->sum / static_cast<double>(stratum->bytes)};
  }
  return (own_site_.sum_a_byte + other_sites_.sum_a_byte) / (2.0 * view.size());
}

}  // namespace weightmesh
