// Plans the reduction tree by which replicas compute their exact mean (exact_tree.h). It halves the
// set of replicas recursively, and chooses who holds each segment at each level, so that all
// replicas send about the same number of bytes.
#include "daemon/core/run/exact_tree.h"

#include <algorithm>
#include <map>
#include <numeric>
#include <tuple>
#include <utility>

namespace weightmesh {
namespace {

// The indexes 0 to size - 1, sorted by `precedes`. Ties keep their order.
template <typename Precedes>
std::vector<uint32_t> SortedIndexes(size_t size, const Precedes& precedes) {
  std::vector<uint32_t> indexes(size);
  std::iota(indexes.begin(), indexes.end(), 0);
  std::stable_sort(indexes.begin(), indexes.end(), precedes);
  return indexes;
}

// The replicas site by site. Within a site slow and fast ones alternate, because two slow
// neighbours would hold segments for each other.
std::vector<uint32_t> RowOfReplicas(absl::Span<const uint64_t> sites,
                                    absl::Span<const uint32_t> slow) {
  std::map<std::pair<uint64_t, bool>, uint32_t> counts;
  std::vector<std::tuple<uint64_t, uint32_t, bool>> keys;
  keys.reserve(sites.size());
  for (uint32_t replica = 0; replica < sites.size(); ++replica) {
    const bool is_slow = std::binary_search(slow.begin(), slow.end(), replica);
    keys.emplace_back(sites[replica], counts[{sites[replica], is_slow}]++, is_slow);
  }
  return SortedIndexes(keys.size(), [&](uint32_t a, uint32_t b) { return keys[a] < keys[b]; });
}

// Splits the row of replicas into halves, and tracks how many bytes each must send. A *place* is an
// index into that row.
class Halving {
 public:
  // A stretch of places in the row.
  struct Group {
    uint32_t begin = 0;
    uint32_t end = 0;
    uint32_t depth = 0;  // 0: all replicas

    uint32_t size() const { return end - begin; }
    bool Contains(uint32_t place) const { return place >= begin && place < end; }
  };

  Halving(std::vector<uint64_t> site_of_place, std::vector<uint8_t> is_fast)
      : sites_(std::move(site_of_place)), is_fast_(std::move(is_fast)), bytes_(sites_.size()) {}

  // Cuts at the border of a site that is nearest to the middle. REQUIRES: group.size() > 1.
  std::pair<Group, Group> Halve(Group group) const {
    const uint32_t middle = group.end - group.size() / 2;
    const auto [first, last] =
        std::equal_range(sites_.begin() + group.begin, sites_.begin() + group.end, sites_[middle]);
    const auto before = static_cast<uint32_t>(first - sites_.begin());
    const auto after = static_cast<uint32_t>(last - sites_.begin());
    uint32_t cut = middle;
    if (after < group.end) cut = after;
    if (before > group.begin && (after == group.end || middle - before <= after - middle)) {
      cut = before;
    }
    return {{group.begin, cut, group.depth + 1}, {cut, group.end, group.depth + 1}};
  }

  uint32_t Height(Group all) const {
    uint32_t height = 0;
    for (std::vector<Group> open = {all}; !open.empty();) {
      const Group group = open.back();
      open.pop_back();
      height = std::max(height, group.depth);
      if (group.size() < 2) continue;
      const auto [left, right] = Halve(group);
      open.insert(open.end(), {left, right});
    }
    return height;
  }

  // Descends into the half whose fast replicas have less to send. The holder sends the segment once
  // for each cut below `group`.
  uint32_t ChooseHolder(Group group, uint64_t segment_bytes) {
    const uint32_t depth = group.depth;
    while (group.size() > 1) {
      const auto [left, right] = Halve(group);
      std::pair counts(FastIn(left), FastIn(right));
      if (counts.first + counts.second == 0) counts = {left.size(), right.size()};
      const bool is_left =
          counts.first > 0 && BytesOf(left) * counts.second <= BytesOf(right) * counts.first;
      group = is_left ? left : right;
    }
    bytes_[group.begin] += (group.depth - depth) * segment_bytes;
    return group.begin;
  }

 private:
  uint64_t BytesOf(Group group) const {
    return std::accumulate(bytes_.begin() + group.begin, bytes_.begin() + group.end, uint64_t{0});
  }

  uint32_t FastIn(Group group) const {
    return std::accumulate(is_fast_.begin() + group.begin, is_fast_.begin() + group.end, 0U);
  }

  std::vector<uint64_t> sites_;
  std::vector<uint8_t> is_fast_;  // by place
  std::vector<uint64_t> bytes_;   // by place: what the replica sends on the way down
};

}  // namespace

// The choices within a group depend on no other group. So only the groups of `own` are followed.
std::vector<TreeRound> PlanExactTree(absl::Span<const uint64_t> sites,
                                     absl::Span<const uint64_t> segment_bytes, uint32_t own,
                                     absl::Span<const uint32_t> receivers,
                                     absl::Span<const uint32_t> slow) {
  const std::vector<uint32_t> row = RowOfReplicas(sites, slow);
  const std::vector<uint32_t> largest_first =
      SortedIndexes(segment_bytes.size(),
                    [&](uint32_t a, uint32_t b) { return segment_bytes[a] > segment_bytes[b]; });
  const auto place = static_cast<uint32_t>(std::find(row.begin(), row.end(), own) - row.begin());
  std::vector<uint64_t> site_of_place(sites.begin(), sites.end());
  std::sort(site_of_place.begin(), site_of_place.end());
  std::vector<uint8_t> is_fast(row.size());
  std::ranges::transform(row, is_fast.begin(), [slow](uint32_t replica) {
    return !std::binary_search(slow.begin(), slow.end(), replica);
  });
  Halving halving(std::move(site_of_place), std::move(is_fast));
  const auto givers = [&](Halving::Group part) {
    return static_cast<double>(
        std::count_if(row.begin() + part.begin, row.begin() + part.end, [&](uint32_t replica) {
          return receivers.size() == row.size() ||
                 !std::binary_search(receivers.begin(), receivers.end(), replica);
        }));
  };

  Halving::Group group{0, static_cast<uint32_t>(row.size())};
  const uint32_t height = halving.Height(group);
  const std::vector<uint32_t> nobody(segment_bytes.size(), own);
  std::vector<TreeRound> rounds(height, TreeRound{nobody});
  rounds.resize(size_t{2} * height, TreeRound{nobody, /*alpha=*/1, /*copies=*/true});
  std::vector<uint32_t> holders(segment_bytes.size());  // of `group`, as places
  for (uint32_t segment : largest_first) {
    holders[segment] = halving.ChooseHolder(group, segment_bytes[segment]);
  }
  while (group.size() > 1) {
    auto [near, far] = halving.Halve(group);
    if (!near.Contains(place)) std::swap(near, far);
    TreeRound& up = rounds[height - 1 - group.depth];
    TreeRound& down = rounds[height + group.depth];
    up.alpha = givers(far) / std::max(givers(group), 1.0);
    up.copies = up.alpha == 1;
    for (uint32_t segment : largest_first) {
      const uint32_t holder = holders[segment];
      const bool is_near = near.Contains(holder);
      const uint32_t other = halving.ChooseHolder(is_near ? far : near, segment_bytes[segment]);
      if (holder == place && up.alpha != 0) up.sources[segment] = row[other];
      if (other == place) down.sources[segment] = row[holder];
      if (!is_near) holders[segment] = other;
    }
    group = near;
  }
  return rounds;
}

}  // namespace weightmesh
