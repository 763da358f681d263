// SegmentPull: the state of one request for a segment of a peer's weights, from the first source
// that is asked until its outcome. Plain data.
#pragma once

#include <cstdint>

#include "absl/time/time.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/sink/arrival_watch.h"

namespace weightmesh {

enum class PullState : uint8_t {
  kNone,      // there is nothing to pull, or it is mixed
  kDue,       // its source is to be asked when the window has room
  kPaused,    // of the tree: it has failed or has no path, and is due again at the next tick
  kAsked,     // the source has not answered yet
  kWaiting,   // the source has no snapshot yet that will do
  kQueued,    // the source will send the data after other transfers
  kMoving,    // the data is coming
  kEnding,    // this source will not send it; the transport has yet to let go of the buffer
  kRenewing,  // as kEnding, but the source is asked again: it forgets a request that waits long
  kLanded,    // the data is in the inbox
  kFailed,    // no source has sent it
};
struct SegmentPull {
  PullState state = PullState::kNone;
  uint32_t source = 0;  // its number in the run's list of members
  uint32_t hops = 0;    // redirects or repeats so far
  uint32_t buffer = 0;  // 0 or 1, among those of its row
  RequestId request{};
  Outcome failure = Outcome::kNone;        // kEnding: of this source; kFailed: the pull's outcome
  Outcome first_failure = Outcome::kNone;  // of the first source that failed
  Round source_round{};  // kWaiting: the newest one published; from kMoving on: the data's
  absl::Time asked_at;
  absl::Time waited_until;  // for its source to publish
  ShortfallCause why_late = ShortfallCause::kSlowSource;
};

// Whether the pull has no outcome yet.
inline bool IsOpen(PullState state) {
  return state != PullState::kNone && state != PullState::kLanded && state != PullState::kFailed;
}
// Whether the source has answered that the data will come later.
inline bool IsPromised(PullState state) {
  return state == PullState::kWaiting || state == PullState::kQueued;
}
// Whether the source has yet to publish.
inline bool AwaitsSnapshot(PullState state) {
  return state == PullState::kWaiting || state == PullState::kRenewing;
}

}  // namespace weightmesh
