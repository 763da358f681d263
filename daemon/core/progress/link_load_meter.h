// LinkLoadMeter: finds the slow link behind a trainer's waits, for the progress report. While the
// trainer waits for other machines, it samples which of this daemon's links to its peers are
// *busy*, which means that sent data is not yet confirmed.
//
// A low rate alone proves nothing, because a link with little to carry has one, too. A link is
// blamed only if it is both busy for much of the wait and much slower than another.
#pragma once

#include <cstdint>
#include <map>
#include <optional>

#include "absl/time/time.h"
#include "daemon/core/collective/link/script_state.h"
#include "daemon/core/messages/pace.h"

namespace weightmesh {

// A link that is busy for a smaller fraction of a wait does not explain it. In an exact average a
// machine sends and receives in turn, so one half would be too much to ask.
constexpr double kAwaitedLinkShareMin = 0.3;
// Such a link is slow if others are this many times as fast. Equal links can differ by a factor of
// two, because several transfers share them.
constexpr double kAwaitedLinkSlowdown = 3;

class LinkLoadMeter {
 public:
  // Call it several times a second, with the state of the sends to all other daemons of the run.
  // `is_waiting`: the trainer now waits for other machines.
  void Sample(absl::Time now, bool is_waiting, const std::map<NodeId, collective::Sends>& sends);
  // Returns the share of all time in which any link is busy. After some seconds of waiting it adds
  // the fastest link's rate and the busiest link's share of the waits. Its `slow_node` names that
  // link's peer if both thresholds above are met, and is otherwise 0.
  LinkLoad Read() const;

 private:
  // A sum over the time in which the trainer waits. A fast link ends its part early in a long wait,
  // and its rate must still be known at the end. So all of the present wait counts fully, and only
  // earlier waits fade.
  struct WaitSum {
    double present = 0;
    double earlier = 0;

    double total() const { return present + earlier; }
  };
  struct Link {
    uint64_t confirmed_bytes = 0;  // at the last sample
    WaitSum bytes = {};
    WaitSum busy_seconds = {};  // at most waited_seconds_
  };

  std::map<NodeId, Link> links_;
  std::optional<absl::Time> sampled_at_;
  WaitSum waited_seconds_;
  // All recent time, also outside waits, and the part of it in which any link was busy. Their
  // quotient shows whether the links can explain rare syncs. Samples fade within seconds.
  double seconds_ = 0;
  double busy_seconds_ = 0;
};

}  // namespace weightmesh
