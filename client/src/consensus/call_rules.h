// The library's rules for a *consensus*, the call with which a trainer waits for the other replicas
// and takes their exact average, as before a save. Some replicas may be late or gone, so the rules
// say how long the daemon should wait for them (TermsOf), and what its answer means for the trainer
// (Conclude). They have no clock or I/O, so the simulator runs them, too.
#pragma once

#include <cstdint>
#include <string>

#include "client/src/base/status.h"
#include "proto/exact_mean.h"

namespace weightmesh::client {

// Without a timeout from the user, a consensus gives up this long after its last progress.
inline constexpr uint64_t kConsensusIdleTimeoutMs = 60'000;

// The state of the trainer that makes the call.
struct Caller {
  bool counts_steps = false;  // the trainers of this run report their step
  uint64_t step = 0;
  uint64_t stop = 0;        // the step at which its loop ends; 0: unknown
  uint64_t timeout_ms = 0;  // 0: none
  // Its last consensus has succeeded, and neither its weights nor the numbers that it shares with
  // the others (its `marks`) have changed since.
  bool is_unchanged = false;
};

// How the daemon should wait for the other replicas on behalf of this caller.
ConsensusWait TermsOf(const Caller& caller);

// Whether the daemon's answer ends the call without any averaging: nobody else has come, the others
// have had this consensus already, or the previous result still holds.
constexpr bool EndsWithoutMean(ConsensusState state) {
  return state >= ConsensusState::kNobodyCame;
}

struct Conclusion {
  Status status;  // OK or NO_CONSENSUS
  std::string warning = {};
  uint64_t step = 0;            // the step from which the trainer goes on
  bool is_partial = false;      // only a minority of the run has this model
  bool is_half = false;         // exactly half has it, and the other half may have another
  bool is_early = false;        // the others have called at an earlier step, so call again
  bool lacks_training = false;  // replicas that had trained further have left the run
};

// Interprets the daemon's `result`, which must not be kUnchanged. `members` replicas now have the
// same weights, which count as those of `agreed_step`. If that is 0, each keeps its own step.
Conclusion Conclude(const Caller& caller, const ConsensusOutcome& result, uint64_t members,
                    uint64_t agreed_step);

}  // namespace weightmesh::client
