// Lets a replica on a slow link take part in only some gossip exchanges, so that it does not delay
// the others. The fraction in which it takes part is its *share*, 1 / 2^halvings. These functions
// measure the link, and apply the shares to a round's schedule.
//
// In each round the replicas of the round's *view* (its list of participants) pull each segment of
// the model from each other along a cycle. The cycle skips the replicas that sit out, so it is
// still a permutation, and the mean stays exact. A machine chooses its own share (share_rule.h),
// and announces the round from which that holds.
//
// A replica is named by its *number* in the run's list of members, or by its *rank* in a view.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "absl/types/span.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

// The halvings of the members `numbers` in `round`. Empty if the round ignores shares: all shares
// are full, fewer than two are full, or some replica takes no shares.
std::vector<uint8_t> SharesToFollow(const Run& run, absl::Span<const uint32_t> numbers,
                                    Round round);

// Whether the replica of `rank` takes part in the exchange of this segment in this round.
bool HasTurn(const Run& run, const View& view, Round round, SegmentId segment, uint32_t rank);

// Returns `numbers` without the members that have a reduced share, unless all have one.
std::vector<uint32_t> PreferFast(const Run& run, std::vector<uint32_t> numbers);

// Adds a transfer between the members `own` and `peer` to `meter`, unless both are on one machine.
// Fills in `transfer.crossing`, which says whether it measures the uplink of the own site.
void MeterTransfer(const Run& run, uint32_t own, uint32_t peer, MeteredTransfer transfer,
                   LinkMeter* meter);

// Call it when the local member `own` publishes its weights for `round`. Every few rounds it hands
// the link's measurements to the run's ShareRule, which may change the share. `round_bytes` is what
// a round moves at a full share.
void JudgeLink(Run* run, uint32_t own, absl::Time now, Round round, uint64_t round_bytes);

// A message for the user: why the share is reduced or the link too slow, and what to do. Empty if
// neither is the case.
std::string DescribeShare(const Run& run, const LinkShare& share);

}  // namespace weightmesh
