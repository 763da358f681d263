// Plans the reduction tree by which replicas compute the exact mean of their weights. Each daemon
// computes the same tree, and keeps the rounds of its own replica.
//
// The replicas are lined up in a *row*, site by site, where a site is a group of machines that
// share an uplink. The row is halved recursively. For each segment (a slice of the model) each
// group has a *holder*, the replica that keeps the group's partial mean. On the way up a group's
// holder pulls from the holder of its other half, and mixes that in. On the way down the result is
// copied back along the same edges. The holders are chosen so that all fast replicas send about the
// same number of bytes.
//
// For example, the row A B C splits into (A B) and C. For a segment that A holds, A mixes in 1/2 of
// B, and then 1/3 of C. Then C copies the mean from A, and in the fourth round B does.
//
// In a round each replica mixes own += alpha * (pulled - own) for each segment, and a replica that
// is its own source pulls nothing. `sites` has one value for each replica, equal within a site. The
// sorted lists `slow` and `receivers` have indexes into it. *Slow* replicas have slow links, and
// hold nothing for others if that can be avoided. *Receivers* get the mean without adding to it.
#include "daemon/core/consensus/exact_tree.h"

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
  struct Counts {
    uint32_t fast = 0;
    uint32_t slow = 0;
  };
  std::map<uint64_t, Counts> seen_by_site;
  // The sort key: the site, the replica's number among the fast or the slow ones there, and which
  // of the two it is.
  std::vector<std::tuple<uint64_t, uint32_t, bool>> keys;
  keys.reserve(sites.size());
  for (uint32_t replica = 0; replica < sites.size(); ++replica) {
    const bool is_slow = std::binary_search(slow.begin(), slow.end(), replica);
    Counts& seen = seen_by_site[sites[replica]];
    uint32_t& number = is_slow ? seen.slow : seen.fast;
    keys.emplace_back(sites[replica], number, is_slow);
    ++number;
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

  // Splits `group` at the border between two sites that is nearest to its middle, or in the middle
  // if it has only one site. REQUIRES: group.size() > 1.
  std::pair<Group, Group> Halve(Group group) const {
    const uint32_t middle = group.end - group.size() / 2;
    const auto [first, last] =
        std::equal_range(sites_.begin() + group.begin, sites_.begin() + group.end, sites_[middle]);
    // The site of the middle replica occupies the places [before, after).
    const auto before = static_cast<uint32_t>(first - sites_.begin());
    const auto after = static_cast<uint32_t>(last - sites_.begin());
    // Take that site's end, or its beginning if that is nearer or the only border within the group.
    uint32_t cut = middle;
    if (after < group.end) cut = after;
    if (before > group.begin && (after == group.end || middle - before <= after - middle)) {
      cut = before;
    }
    return {{group.begin, cut, group.depth + 1}, {cut, group.end, group.depth + 1}};
  }

  // The number of levels of the tree below `all`.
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

  // Returns the place of the replica that holds a segment for `group`. At each level it descends
  // into the half that has less to send for each fast replica. The holder will send the segment
  // once for each level below `group`, and is charged those bytes.
  uint32_t ChooseHolder(Group group, uint64_t segment_bytes) {
    const uint32_t depth = group.depth;
    while (group.size() > 1) {
      const auto [left, right] = Halve(group);
      uint32_t left_senders = FastIn(left);
      uint32_t right_senders = FastIn(right);
      if (left_senders + right_senders == 0) {  // all are slow, so a slow one must hold it
        left_senders = left.size();
        right_senders = right.size();
      }
      // Compares bytes / senders of the halves, without a division.
      const bool is_left =
          left_senders > 0 && BytesOf(left) * right_senders <= BytesOf(right) * left_senders;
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

  std::vector<uint64_t> sites_;   // by place
  std::vector<uint8_t> is_fast_;  // by place
  std::vector<uint64_t> bytes_;   // by place: what the replica sends on the way down
};

}  // namespace

// Walks down from the whole row to `own`, and fills one upward and one downward round at each
// level. The choices within a group depend on no other group, so the groups without `own` can be
// skipped.
std::vector<TreeRound> PlanExactTree(absl::Span<const uint64_t> sites,
                                     absl::Span<const uint64_t> segment_bytes, uint32_t own,
                                     absl::Span<const uint32_t> receivers,
                                     absl::Span<const uint32_t> slow) {
  const std::vector<uint32_t> row = RowOfReplicas(sites, slow);
  // Placing the large segments first balances the bytes better.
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
  // How many replicas of `part` contribute to the mean. If all are receivers, all contribute.
  const auto contributors = [&](Halving::Group part) {
    return static_cast<double>(
        std::count_if(row.begin() + part.begin, row.begin() + part.end, [&](uint32_t replica) {
          return receivers.size() == row.size() ||
                 !std::binary_search(receivers.begin(), receivers.end(), replica);
        }));
  };

  Halving::Group group{0, static_cast<uint32_t>(row.size())};
  // The first `height` rounds go up the tree, and the others go down.
  const uint32_t height = halving.Height(group);
  const std::vector<uint32_t> no_pulls(segment_bytes.size(), own);
  std::vector<TreeRound> rounds(height, TreeRound{no_pulls});
  rounds.resize(size_t{2} * height, TreeRound{no_pulls, /*alpha=*/1, /*copies=*/true});
  std::vector<uint32_t> holders(segment_bytes.size());  // of `group`, as places
  for (uint32_t segment : largest_first) {
    holders[segment] = halving.ChooseHolder(group, segment_bytes[segment]);
  }
  while (group.size() > 1) {
    auto [own_half, other_half] = halving.Halve(group);
    if (!own_half.Contains(place)) std::swap(own_half, other_half);
    TreeRound& up = rounds[height - 1 - group.depth];
    TreeRound& down = rounds[height + group.depth];
    // Weighing each half by its contributors makes the result the exact mean. With alpha 1 the
    // pulled value simply replaces the own one.
    up.alpha = contributors(other_half) / std::max(contributors(group), 1.0);
    up.copies = up.alpha == 1;
    for (uint32_t segment : largest_first) {
      // The group's holder also holds the segment for its own half. `other` does for the other
      // half.
      const uint32_t holder = holders[segment];
      const bool holder_is_in_own_half = own_half.Contains(holder);
      const uint32_t other = halving.ChooseHolder(holder_is_in_own_half ? other_half : own_half,
                                                  segment_bytes[segment]);
      if (holder == place && up.alpha != 0) up.sources[segment] = row[other];
      if (other == place) down.sources[segment] = row[holder];
      // own_half becomes the next `group`, so keep its holder.
      if (!holder_is_in_own_half) holders[segment] = other;
    }
    group = own_half;
  }
  return rounds;
}

}  // namespace weightmesh
