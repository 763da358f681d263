// Consensus: one call of weightmesh_consensus: rounds without training until its members agree.
// Used by the handle's thread.
//
// Slots that are rounded, or hold a fragment, cannot give an exact mean. Their rounds are only a
// barrier. The replicas then average in a short run of their own in fp32, a window at a time. With
// a global model they have one exchange of it instead.
#pragma once

#include <cstdint>
#include <span>

#include "client/src/consensus/call_rules.h"
#include "client/src/link/wait_limit.h"
#include "client/src/replica/attachment.h"

namespace weightmesh::client {

class Consensus {
 public:
  // `replica` must outlive this.
  explicit Consensus(Attachment* replica) : replica_(*replica) {}

  Status Run(const weightmesh_weights* given, double epsilon, uint64_t timeout_ms,
             weightmesh_agreement* result);

 private:
  // Mixes the round that is in flight.
  Status EndTraining(const weightmesh_weights* given, const WaitLimit& limit, Weights* weights,
                     weightmesh_agreement* result);
  // Of the weights and the trainer's marks.
  Status Digest(const Weights& weights, uint64_t* digest);
  Status DescribeCaller(const Weights& weights);
  // The rounds, and after a barrier the mean.
  Status Average(const Weights& weights, double epsilon, WaitLimit* limit,
                 weightmesh_agreement* result);
  // Fills the rest of `result` after an Average that was OK.
  Status Judge(const Weights& weights, weightmesh_agreement* result);
  // When `limit` is over, the daemon lets those who are there average. They get time for that once.
  Clock::time_point EndOf(WaitLimit* limit);
  Clock::duration TimeToEnd() const;
  // Whether the caller's timeout ends only the wait for the others, and TimeToEnd() follows it.
  bool MeanOutlastsTimeout() const;
  ConsensusOutcome meeting() const {
    return ConsensusOutcomeOfWord(session_.page().meeting_result.load());
  }
  // The first meeting.
  void Call(WaitLimit* limit);
  // Exchanges rounds until the replicas agree, or until all have called (agrees_after_barrier).
  Status Agree(const Weights& weights, double epsilon, WaitLimit* limit,
               weightmesh_agreement* result);
  // NO_CONSENSUS if the weights are not finite.
  Status EndConsensus(const Weights& weights, const weightmesh_agreement& result);
  // After a barrier.
  Status AverageExactly(const Weights& weights, double epsilon, WaitLimit* limit,
                        weightmesh_agreement* result);
  Status AverageGlobally(const Weights& weights, WaitLimit* limit, weightmesh_agreement* result);
  // Founds the run for that, whose model is the one tensor of `window`.
  Status OpenMeanRun(const weightmesh_weights& window, uint64_t size, const WaitLimit& limit,
                     Attachment* run);
  bool EndsMeanRun();
  RoundDriver* rounds() const { return replica_.rounds(); }

  Attachment& replica_;
  LocalModel& model_ = replica_.model_;
  const AttachPlan& plan_ = model_.plan;
  Session& session_ = replica_.session_;
  Participation& participation_ = replica_.participation_;
  Caller caller_;
  ConsensusState state_ = ConsensusState::kUnknown;  // after the last Agree
  bool has_extended_ = false;
  bool only_receives_ = false;
  // During the mean after a barrier.
  const Weights* weights_ = nullptr;
  Clock::time_point hard_end_;
};

}  // namespace weightmesh::client
