// The rules for a *consensus*, the call with which a trainer waits for the other replicas and takes
// their exact average, as before a save. TermsOf turns the call into waiting rules for the daemon.
// Conclude turns the daemon's outcome into a status and a message for the user.
//
// Some replicas may be late or gone. The daemon's *census* says how many of the run's replicas hold
// the resulting model, and the consensus succeeds if that is at least half. A *stop* is the step at
// which a trainer's loop ends.
#include "client/src/consensus/call_rules.h"

namespace weightmesh::client {
namespace {

std::string DescribeHolders(uint64_t members, Census census) {
  return (members == 1 ? "one replica" : std::to_string(members) + " replicas") + " of the run's " +
         std::to_string(census.replicas);
}

}  // namespace

// The daemon waits for the others for `patience_ms`, and then averages those that are there. A
// limit from the user is *hard*: progress does not extend it. There are two special cases:
// - If trainers do not report their steps, a timeout is their only way to ask whether all have
//   called. The empty result then requires all replicas.
// - A repeated call can reuse the last result, but not at step 0. A trainer that has taken no step
//   may change its weights in any way between two calls.
ConsensusWait TermsOf(const Caller& caller) {
  const bool is_hard = caller.timeout_ms != 0;
  if (is_hard && !caller.counts_steps) return {};
  return {
      .patience_ms = static_cast<uint32_t>(is_hard ? caller.timeout_ms : kConsensusIdleTimeoutMs),
      .is_hard = is_hard,
      .is_repeat = caller.is_unchanged && caller.step != 0,
      .is_untrained = caller.step == 0};
}

// The call fails if the others have had this consensus already, if nobody else has come, or if only
// a minority has the result. Otherwise it succeeds, with a warning unless all replicas have taken
// part.
Conclusion Conclude(const Caller& caller, const ConsensusOutcome& result, uint64_t members,
                    uint64_t agreed_step) {
  const ModelOf verdict = JudgeModel(result.census);
  Conclusion conclusion = {.status = {}, .step = caller.step};
  if (result.state == ConsensusState::kMissed) {
    conclusion.status = {WEIGHTMESH_NO_CONSENSUS, "the other replicas have had that of step " +
                                                      std::to_string(caller.step) + " already"};
    return conclusion;
  }
  if (result.state == ConsensusState::kNobodyCame && verdict != ModelOf::kMajority) {
    conclusion.status = {
        WEIGHTMESH_NO_CONSENSUS,
        "this replica keeps its own weights, because no other has called "
        "weightmesh_consensus or save in time: call it on all replicas at the same "
        "step, or give it more time"};
    return conclusion;
  }
  // The caller has finished its loop, but the others have agreed at an earlier step. It keeps its
  // own step, and is told to call again (`is_early`).
  const bool is_at_later_stop =
      caller.stop != 0 && caller.stop <= caller.step && agreed_step < caller.step;
  if (agreed_step != 0 && !is_at_later_stop) conclusion.step = agreed_step;
  if (verdict == ModelOf::kMinority) {
    conclusion.is_partial = true;
    // Zero holders mean that the run has had better weights. If all its replicas are here, those
    // weights have left it.
    conclusion.lacks_training = result.state != ConsensusState::kUnknown &&
                                result.census.holders == 0 && members >= result.census.replicas;
    conclusion.status = {WEIGHTMESH_NO_CONSENSUS,
                         "only a part of the run has this model, with " + std::to_string(members) +
                             " of its replicas: the others are out of reach, have not called, or "
                             "have trained on and "
                             "ended. Use their model. If they are lost for good, keep this one, or "
                             "start the job again "
                             "from it"};
    return conclusion;
  }
  conclusion.is_early = agreed_step != 0 && is_at_later_stop;
  conclusion.is_half = verdict == ModelOf::kHalf;
  if (result.census.holders == result.census.replicas) return conclusion;
  conclusion.warning =
      "this model holds " + DescribeHolders(members, result.census) +
      (conclusion.is_half
           ? ". The rest is gone, out of reach or late. If it still trains, it has a "
             "model of its own"
           : ". The rest has not called the consensus or the save in time, and "
             "follows when the run trains on");
  return conclusion;
}

}  // namespace weightmesh::client
