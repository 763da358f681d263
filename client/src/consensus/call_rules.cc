// Turns a trainer's call of weightmesh_consensus into waiting rules for the daemon, and the
// daemon's outcome into a status and a message for the user (call_rules.h). A consensus succeeds if
// at least half of the run shares the resulting model.
#include "client/src/consensus/call_rules.h"

namespace weightmesh::client {
namespace {

std::string DescribeHolders(uint64_t members, Census census) {
  return (members == 1 ? "one replica" : std::to_string(members) + " replicas") + " of the run's " +
         std::to_string(census.replicas);
}

}  // namespace

// Without steps a timeout is the only way to ask whether all replicas have called. And a trainer
// that has taken no step may change its weights in any way between two calls.
ConsensusWait TermsOf(const Caller& caller) {
  const bool is_hard = caller.timeout_ms != 0;
  if (is_hard && !caller.counts_steps) return {};
  return {
      .patience_ms = static_cast<uint32_t>(is_hard ? caller.timeout_ms : kConsensusIdleTimeoutMs),
      .is_hard = is_hard,
      .is_repeat = caller.is_unchanged && caller.step != 0,
      .is_untrained = caller.step == 0};
}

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
  const bool is_at_later_stop =
      caller.stop != 0 && caller.stop <= caller.step && agreed_step < caller.step;
  if (agreed_step != 0 && !is_at_later_stop) conclusion.step = agreed_step;
  if (verdict == ModelOf::kMinority) {
    conclusion.is_partial = true;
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
