// Decides who takes part in a consensus, at which step, and how long its callers wait. A
// *consensus* is an exact average of the replicas' weights, and no vote. Each trainer asks for it
// by itself, and is then a *caller*. Its daemon calls DecideConsensus again whenever it has news of
// the others.
//
// Averaging any subset of the replicas preserves the run's mean, so a consensus never needs all of
// them. The callers wait for the others as long as those are likely to come. Then they *close* the
// call, and those who are present average. Closing is a separate step, because until then a caller
// keeps following the gossip rounds of the replicas that still train.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "absl/time/time.h"
#include "absl/types/span.h"
#include "daemon/core/messages/sync_message.h"
#include "proto/census.h"

namespace weightmesh {

// Once half of the run calls, it waits at least this long for a replica that has trained past the
// callers' step, or has just joined.
inline constexpr absl::Duration kPassedWait = absl::Seconds(10);
// A second call with the same weights waits this long for a caller whose weights have changed.
inline constexpr absl::Duration kRepeatWait = absl::Seconds(2);

// A live replica of the run.
struct Attendee {
  const ReplicaInfo* info = nullptr;
  bool calls = false;  // info->attendance.call is a consensus call that has not ended
};

struct ConsensusTimes {
  absl::Duration timeout;         // how long the trainer is willing to wait for the others
  absl::Duration waited;          // since its call
  absl::Duration waited_as_half;  // since ConsensusDecision::has_half is true
};

struct ConsensusDecision {
  enum class Next : uint8_t {
    kWait,       // until there is news, or more time has passed
    kClose,      // stop waiting for those that have not called, and tell the other callers
    kAverage,    // with `members`, which may be the caller alone
    kMissed,     // the run has had the consensus of this step
    kUnchanged,  // the result of the caller's last call still holds
  };

  Next next = Next::kWait;
  const char* reason = "";  // for the log
  bool has_half = false;    // at least half of the run calls

  // The rest is for kAverage, and equal for all members that have the same news.
  std::vector<uint32_t> members = {};  // indexes into the attendees, ascending
  // Indexes into `members`. Their weights are too old, so they get the mean but add nothing to it.
  std::vector<uint32_t> receivers = {};
  uint64_t step = 0;       // of the mean
  bool are_equal = false;  // all members still hold the result of the same consensus
  Census census = {};      // how much of the run shares the mean
};

// What the caller `attendees[own]` does now.
ConsensusDecision DecideConsensus(absl::Span<const Attendee> attendees, uint32_t own,
                                  const ConsensusTimes& times);

// The step at which the run as a whole waits in a consensus, or nullopt if it does not. It waits if
// the callers are at least half of it, and outnumber the replicas that have trained past them.
// Callers that have just joined, repeat a call or lack the run's current weights do not count.
std::optional<uint64_t> StepOfWaitingRun(absl::Span<const Attendee> attendees);

// Whether a replica has trained since the last consensus of `own`.
bool HasRunGoneOn(absl::Span<const Attendee> attendees, const ReplicaInfo& own);

// How far the replica has trained. That can be beyond the step of its last published weights,
// because a consensus call may come between two gossip rounds.
uint64_t StepOf(const ReplicaInfo& info);

}  // namespace weightmesh
