// SegmentPull: the state of one *pull*, a replica's request for one segment (slice of the model) of
// a peer's weights in a gossip round. ReplicaSink keeps one for each pull of the round. Plain data.
//
// The peer that is asked is the *source*. It can send only after it has *published* its weights for
// that round, as a *snapshot*. If it fails, the pull may be redirected to another source. The usual
// way is kDue, kAsked, perhaps kWaiting or kQueued, kMoving and kLanded.
#pragma once

#include <cstdint>

#include "absl/time/time.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/sink/arrival_watch.h"

namespace weightmesh {

enum class PullState : uint8_t {
  kNone,      // there is nothing to pull, or the trainer has already averaged it in
  kDue,       // the source will be asked when flow control allows it
  kPaused,    // in an exact mean: it has failed, and is due again at the next tick
  kAsked,     // the source has not answered yet
  kWaiting,   // the source has not published the wanted round yet
  kQueued,    // the source will send the data after other transfers
  kMoving,    // the data is coming
  kEnding,    // this source will not send it, but the transport still holds the buffer
  kRenewing,  // as kEnding, but the source is asked again: it forgets a request that waits long
  kLanded,    // the data is in the buffer
  kFailed,    // no source has sent it
};
struct SegmentPull {
  PullState state = PullState::kNone;
  uint32_t source = 0;  // its number in the run's list of members
  uint32_t hops = 0;    // redirects or repeats so far
  uint32_t buffer = 0;  // which of the pull's two receive buffers it uses: 0 or 1
  RequestId request{};
  // In kEnding: why this source has failed. In kFailed: the outcome of the whole pull.
  Outcome failure = Outcome::kNone;
  Outcome first_failure = Outcome::kNone;  // of the first source that failed
  // In kWaiting: the newest round that the source has published. From kMoving on: the data's round.
  Round source_round{};
  absl::Time asked_at;
  absl::Time waited_until;  // when the wait for the source's snapshot ended
  ShortfallCause why_late = ShortfallCause::kSlowSource;  // for the warning, if the pull is late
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
