// The library's rules for a consensus, the call that gives all replicas one model: how long the
// daemon should wait for the others, and what its answer means for the trainer. They have no clock
// or I/O, so the simulator runs them, too.
#pragma once

#include <cstdint>
#include <string>

#include "client/src/base/status.h"
#include "proto/exact_mean.h"

namespace weightmesh::client {

// Without a timeout from the user, a consensus gives up this long after its last progress.
inline constexpr uint64_t kConsensusIdleTimeoutMs = 60'000;

struct Caller {
  bool counts_steps = false;
  uint64_t step = 0;
  uint64_t stop = 0;        // of its loop; 0: unknown
  uint64_t timeout_ms = 0;  // 0: none
  // Its last call has succeeded, and neither weights nor marks have changed since.
  bool is_unchanged = false;
};

// How the daemon should wait for the other replicas on behalf of this caller.
ConsensusWait TermsOf(const Caller& caller);

// Whether the call is over, although the daemon has named no last round.
constexpr bool EndsWithoutMean(ConsensusState state) {
  return state >= ConsensusState::kNobodyCame;
}

struct Conclusion {
  Status status;  // OK or NO_CONSENSUS
  std::string warning = {};
  // As in weightmesh_agreement.
  uint64_t step = 0;
  bool is_partial = false;
  bool is_half = false;
  bool is_early = false;
};

// The call has ended with `result`, which is not kUnchanged. `members` have the same weights now,
// those of `agreed_step`; 0: each keeps its step.
Conclusion Conclude(const Caller& caller, const ConsensusOutcome& result, uint64_t members,
                    uint64_t agreed_step);

}  // namespace weightmesh::client
