// Decides who takes part in a consensus, at which step, and how long its callers wait. A consensus
// is the call that gives the replicas one averaged model. Pure.
//
// Averaging any subset of the replicas preserves the run's mean, so a consensus never needs all of
// them. The callers wait for the others as long as those are likely to come. Then they *close* the
// call, and those who are present average. Closing is a separate step, because until then a caller
// keeps following the rounds of the replicas that still train.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "absl/time/time.h"
#include "absl/types/span.h"
#include "daemon/core/messages/sync_message.h"
#include "proto/census.h"

namespace weightmesh {

// Half of the run waits this long for a replica that has passed its step, or has just joined.
inline constexpr absl::Duration kPassedWait = absl::Seconds(10);
// A second call with the same weights waits this long for a caller whose weights have changed.
inline constexpr absl::Duration kRepeatWait = absl::Seconds(2);

// A live replica of the run.
struct Attendee {
  const ReplicaInfo* info = nullptr;
  bool calls = false;  // info->attendance.call is a call that has not ended
};

struct ConsensusTimes {
  absl::Duration timeout;
  absl::Duration waited;
  absl::Duration waited_as_half;  // since ConsensusDecision::has_half is true
};

struct ConsensusDecision {
  enum class Next : uint8_t {
    kWait,
    kClose,
    kAverage,    // with `members`, which may be the caller alone
    kMissed,     // the run has had the consensus of this step
    kUnchanged,  // the result of the caller's last call still holds
  };

  Next next = Next::kWait;
  const char* reason = "";
  bool has_half = false;  // at least half of the run calls

  // The rest is for kAverage, and equal for all members that have the same news.
  std::vector<uint32_t> members = {};    // indexes into the attendees, ascending
  std::vector<uint32_t> receivers = {};  // indexes into `members`: they add nothing to the mean
  uint64_t step = 0;                     // of the mean
  bool are_equal = false;                // all members repeat one call
  Census census = {};
};

// What the caller `attendees[own]` does now.
ConsensusDecision DecideConsensus(absl::Span<const Attendee> attendees, uint32_t own,
                                  const ConsensusTimes& times);

// The step at which the run waits, if its callers are at least half of it and outnumber those that
// have passed them. A caller that is ahead, new or outdated does not stand for the run.
std::optional<uint64_t> StepOfWaitingRun(absl::Span<const Attendee> attendees);

// Whether a replica has trained since the last consensus of `own`.
bool HasRunGoneOn(absl::Span<const Attendee> attendees, const ReplicaInfo& own);

// How far the replica has trained. A call may come between two publishes.
uint64_t StepOf(const ReplicaInfo& info);

}  // namespace weightmesh
