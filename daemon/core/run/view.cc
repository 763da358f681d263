// The sorted set of replicas and its digest.
#include "daemon/core/run/view.h"

#include <algorithm>
#include <map>

#include "daemon/core/base/hash.h"

namespace weightmesh {

View::View(std::vector<ReplicaId> replicas) : replicas_(std::move(replicas)) {
  std::sort(replicas_.begin(), replicas_.end());
  replicas_.erase(std::unique(replicas_.begin(), replicas_.end()), replicas_.end());
  std::vector<uint64_t> words;
  for (const ReplicaId& replica : replicas_) {
    hashes_.push_back(Hash64({replica.high, replica.low}));
    words.push_back(replica.high);
    words.push_back(replica.low);
  }
  digest_ = std::max<uint64_t>(Hash64(words), 1);
}

std::optional<uint32_t> View::RankOf(ReplicaId replica) const {
  const auto found = std::lower_bound(replicas_.begin(), replicas_.end(), replica);
  if (found == replicas_.end() || *found != replica) return std::nullopt;
  return static_cast<uint32_t>(found - replicas_.begin());
}

View View::WithSites(absl::Span<const absl::string_view> names) const {
  View view;
  view.replicas_ = replicas_;
  view.hashes_ = hashes_;
  view.digest_ = digest_;
  if (std::all_of(names.begin(), names.end(), [](auto name) { return name.empty(); })) return view;
  std::vector<uint64_t> site_hashes;
  std::map<uint64_t, uint32_t> sizes;
  for (uint32_t rank = 0; rank < size(); ++rank) {
    site_hashes.push_back(names[rank].empty() ? hashes_[rank] : Hash64(names[rank]));
    ++sizes[site_hashes.back()];
  }
  if (sizes.size() < 2) return view;
  view.sites_ = static_cast<uint32_t>(sizes.size());
  for (uint64_t hash : site_hashes) view.site_sizes_.push_back(sizes[hash]);
  view.site_hashes_ = std::move(site_hashes);
  return view;
}

uint64_t ViewDigest(std::vector<ReplicaId> replicas) { return View(std::move(replicas)).digest(); }

}  // namespace weightmesh
