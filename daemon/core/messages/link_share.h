// LinkShare: how often a replica on a slow link takes part in gossip exchanges, and the measured
// rates that justify it. Such a replica would delay every round, so it sits out some exchanges. The
// fraction in which it takes part is its *share*.
//
// Its daemon chooses the share (core/run/links/share_rule.h), and sends this struct to the other
// daemons, which need it to compute the same schedule. Plain data, which mirrors link_share.proto.
#pragma once

#include <cstdint>

#include "daemon/core/base/ids.h"
#include "proto/share_halvings.h"

namespace weightmesh {

// Rates are in bytes a second, and 0 means unknown.
struct LinkShare {
  // From the round `from` on, the replica takes part in one of 2^halvings exchanges. In earlier
  // rounds `halvings_before` holds. A change is announced ahead, so that all switch together.
  uint32_t halvings = 0;
  uint32_t halvings_before = 0;
  Round from{};

  // The recent rate of the link's slower direction. Other machines compare their own with it.
  uint64_t peak_rate = 0;  // without the slowest transfers of each round
  uint64_t mean_rate = 0;  // with all transfers
  Round measured_from{};   // the first round that counts for those two

  // For messages to the user: the rates of this link and of the others' usual link, at the time
  // when the share last fell.
  uint64_t receive_rate = 0;
  uint64_t send_rate = 0;
  uint64_t usual_rate = 0;
  bool is_too_slow = false;  // even the smallest share delays the others

  uint32_t HalvingsIn(Round round) const { return round < from ? halvings_before : halvings; }
};

}  // namespace weightmesh
