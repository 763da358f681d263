// ShareRule: keeps a machine on a slow link from delaying a gossip run. In each round replicas pull
// segments (slices of the model) from each other, so everybody would wait for the slowest link.
// Such a machine therefore takes part in only one of 2, 4, 8, ... exchanges of each segment. That
// fraction is its *share*, and is stored as the number of *halvings*.
//
// The daemon calls Judge with the measurements of every few rounds (a *window*), and announces
// share() to the others. The rule is pure:
//
// - The *load* of a share is the time that this link needs for it, divided by the time that the
//   usual link of the other machines needs for a whole round.
// - The share falls if even the best rounds of two windows in a row had a high load.
// - A small share cannot show what the link could carry. So it is twice as large in every 16th
//   round, a *probe*, and doubles for good if the link has kept up with enough probes.
// - Each rise that does not last makes the next one need more probes.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/messages/link_share.h"
#include "daemon/core/run/links/link_meter.h"

namespace weightmesh {

constexpr bool IsProbe(Round round) { return Value(round) % 16 == 0; }

// A replica takes part in one of this many exchanges of a segment. The period is at most the number
// of segments, so that the replica exchanges at least one in every round. It needs that, because
// the run's step and other shared counters travel with the segments.
constexpr uint32_t SharePeriod(uint32_t halvings, uint32_t segments) {
  return std::min(1U << halvings, std::max(segments, 1U));
}

// The measurements of a few consecutive rounds on this machine.
struct ShareWindow {
  Round first{};                     // the window's first round
  std::vector<RoundRates> received;  // the link's rates in each round, by direction
  std::vector<RoundRates> sent;
  std::vector<LinkShare> others;  // one for each other machine; none if the run ignores shares
  absl::Duration round_time;      // the mean duration of a round
  uint64_t round_bytes = 0;       // what a round moves at full participation
  uint32_t segments = 0;          // of the model
  Round announced{};  // a change takes effect here, when all others can have heard of it
};

class ShareRule {
 public:
  const LinkShare& share() const { return share_; }
  // Records the window's rates in share(), and lowers or raises the share if the rule says so.
  void Judge(const ShareWindow& window);

 private:
  // A share rises only after this many good probes, because one may be luck.
  static constexpr uint32_t kProbesMin = 2;

  // Lowers the share if the load stays high. Returns whether it was high, or cannot be judged yet.
  bool JudgeLoad(const ShareWindow& window);
  void Lower(const ShareWindow& window, double usual_rate);
  void JudgeProbes(const ShareWindow& window);
  void Change(uint32_t halvings, const ShareWindow& window);

  LinkShare share_;
  Round loaded_since_{};        // the first round of the windows in a row that had a high load
  double best_rate_ = 0;        // of the last window
  uint32_t probes_passed_ = 0;  // in a row
  uint32_t probes_needed_ = kProbesMin;
};

}  // namespace weightmesh
