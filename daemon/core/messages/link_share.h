// LinkShare: how often a replica on a slow link takes part in gossip exchanges, and the measured
// rates that justify it. It takes part in one of 2^halvings, from the round `from` on.
// core/run/share_rule.h chooses it. Plain data.
#pragma once

#include <cstdint>

#include "daemon/core/base/ids.h"
#include "proto/share_halvings.h"

namespace weightmesh {

// Fields as LinkShare of proto/weightmesh/v1/link_share.proto. Rates are in bytes a second.
struct LinkShare {
  uint32_t halvings = 0;
  uint32_t halvings_before = 0;
  Round from{};

  uint64_t peak_rate = 0;
  uint64_t mean_rate = 0;
  Round measured_from{};

  uint64_t receive_rate = 0;
  uint64_t send_rate = 0;
  uint64_t usual_rate = 0;
  bool is_too_slow = false;

  uint32_t HalvingsIn(Round round) const { return round < from ? halvings_before : halvings; }
};

}  // namespace weightmesh
