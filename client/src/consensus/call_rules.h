// What a trainer asks of a consensus, and what the daemon's answer means for it. Pure, so the
// simulator runs it, too.
#pragma once

#include <cstdint>
#include <string>

#include "client/src/base/status.h"
#include "proto/exact_mean.h"

namespace weightmesh::client {

// Without a timeout a consensus ends this long after its last progress.
inline constexpr uint64_t kConsensusIdleTimeoutMs = 60'000;

struct Caller {
  bool counts_steps = false;
  uint64_t step = 0;
  uint64_t stop = 0;        // of its loop; 0: unknown
  uint64_t timeout_ms = 0;  // 0: none
  // Its last call has succeeded, and neither weights nor marks have changed since.
  bool is_unchanged = false;
};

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
