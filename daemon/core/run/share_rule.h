// ShareRule: chooses in what share of the gossip exchanges this machine takes part, so that its
// slow link does not delay the others. Pure.
//
// The *load* of a share is the time that it needs on this link, against a whole round on the usual
// link. The share falls if even the best rounds of two windows in a row had a high load.
//
// A small share cannot show what the link could carry. So it is twice as large in each *probe*
// round, and rises if the link has kept up with those. Each rise that does not last makes the next
// one wait longer.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/messages/link_share.h"
#include "daemon/core/run/link_meter.h"

namespace weightmesh {

constexpr bool IsProbe(Round round) { return Value(round) % 16 == 0; }

// A replica takes part in one of this many exchanges of a segment. It has a segment in every round,
// because the run's step and marks travel with those.
constexpr uint32_t SharePeriod(uint32_t halvings, uint32_t segments) {
  return std::min(1U << halvings, std::max(segments, 1U));
}

// Some rounds of a machine.
struct ShareWindow {
  Round first{};
  std::vector<RoundRates> received;
  std::vector<RoundRates> sent;
  std::vector<LinkShare> others;  // one for each other machine; none if the run ignores shares
  absl::Duration round_time;
  uint64_t round_bytes = 0;  // with a whole share
  uint32_t segments = 0;
  Round announced{};  // all others can hear of a change before this round
};

class ShareRule {
 public:
  const LinkShare& share() const { return share_; }
  void Judge(const ShareWindow& window);

 private:
  // A share rises only after this many good probes, because one may be luck.
  static constexpr uint32_t kProbesMin = 2;

  // Returns whether the load was high.
  bool JudgeLoad(const ShareWindow& window);
  void Lower(const ShareWindow& window, double usual_rate);
  void JudgeProbes(const ShareWindow& window);
  void Change(uint32_t halvings, const ShareWindow& window);

  LinkShare share_;
  Round loaded_since_{};  // the first round of the windows in a row that had a high load
  double best_rate_ = 0;  // of the last window
  uint32_t probes_passed_ = 0;
  uint32_t probes_needed_ = kProbesMin;
};

}  // namespace weightmesh
