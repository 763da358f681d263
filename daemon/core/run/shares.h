// Lets a replica on a slow link take part in only some gossip exchanges, which is its *share*. In
// each round, the replicas pull each segment from each other along a cycle. Pure.
//
// Each cycle closes over the replicas that sit out, so it is still a permutation, and the mean
// stays exact. A machine chooses its own share (share_rule.h), and announces the round from which
// that holds. A round follows the shares only if all replicas of its view know them.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "absl/types/span.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

// The halvings of the members `numbers` in `round`. None if all shares are whole, or must be
// ignored.
std::vector<uint8_t> SharesToFollow(const Run& run, absl::Span<const uint32_t> numbers,
                                    Round round);

// Whether the replica of `rank` is in the cycles of this round and segment.
bool HasTurn(const Run& run, const View& view, Round round, SegmentId segment, uint32_t rank);

// Leaves out the members with a smaller share, unless all have one.
std::vector<uint32_t> PreferFast(const Run& run, std::vector<uint32_t> numbers);

// Adds a transfer between the members `own` and `peer` to `meter`, unless both are on one machine.
// Sets its `crossing`.
void MeterTransfer(const Run& run, uint32_t own, uint32_t peer, MeteredTransfer transfer,
                   LinkMeter* meter);

// The member `own` publishes `round`, which has `round_bytes` with a whole share. Judges the link
// of its machine if a window has ended.
void JudgeLink(Run* run, uint32_t own, absl::Time now, Round round, uint64_t round_bytes);

// For people: why the share is smaller, or the link too slow, and the cure. Otherwise empty.
std::string DescribeShare(const Run& run, const LinkShare& share);

}  // namespace weightmesh
