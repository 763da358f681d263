// View: the replicas that take part in a round, in rank order; pure, any thread.
#pragma once

#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

#include "absl/strings/string_view.h"
#include "absl/types/span.h"
#include "daemon/core/base/ids.h"

namespace weightmesh {

// An immutable set of replicas. The rank of a replica is its position in the order of replica_id.
class View {
 public:
  View() = default;
  // Sorts `replicas` and drops duplicates.
  explicit View(std::vector<ReplicaId> replicas);

  uint32_t size() const { return static_cast<uint32_t>(replicas_.size()); }
  // REQUIRES (both): rank < size().
  ReplicaId replica(uint32_t rank) const { return replicas_[rank]; }
  // XXH3-64 of each replica's id, by rank: the h of hash_cycle.
  absl::Span<const uint64_t> replica_hashes() const { return hashes_; }

  // Returns nothing when the replica is not in the view.
  std::optional<uint32_t> RankOf(ReplicaId replica) const;

  // A hash of the sorted ids; never 0. Equal views have equal digests.
  uint64_t digest() const { return digest_; }

  // The same replicas at the sites `names`, by rank. A replica without a name is a site of its own.
  // The result has no sites if there is no name, or only one site. It has no shares.
  View WithSites(absl::Span<const absl::string_view> names) const;
  bool has_sites() const { return sites_ != 0; }
  uint32_t sites() const { return sites_; }
  // By rank: the hash of the replica's site. Empty without sites.
  absl::Span<const uint64_t> site_hashes() const { return site_hashes_; }
  // How many replicas the site of `rank` has. REQUIRES: has_sites().
  uint32_t SiteSize(uint32_t rank) const { return site_sizes_[rank]; }

  // The same replicas with smaller shares (shares.h), by rank. None: all shares are whole.
  View WithShares(std::vector<uint8_t> halvings) && {
    halvings_ = std::move(halvings);
    return std::move(*this);
  }
  bool has_shares() const { return !halvings_.empty(); }
  // 0 for a rank that is not in the view.
  uint8_t HalvingsOf(uint32_t rank) const { return rank < halvings_.size() ? halvings_[rank] : 0; }
  // Whether the schedule treats all replicas alike.
  bool is_uniform() const { return !has_sites() && !has_shares(); }

 private:
  std::vector<ReplicaId> replicas_;
  std::vector<uint64_t> hashes_;
  uint64_t digest_ = 1;
  uint32_t sites_ = 0;
  std::vector<uint64_t> site_hashes_;
  std::vector<uint32_t> site_sizes_;
  std::vector<uint8_t> halvings_;
};

// The View::digest() of a view with these ids, which may be in any order.
uint64_t ViewDigest(std::vector<ReplicaId> replicas);

}  // namespace weightmesh
