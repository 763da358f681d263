// Consensus: one call of weightmesh_consensus, after which the replicas have their exact average,
// as from an all-reduce. Trainers use it before they save or evaluate. It runs on the trainer's
// thread.
//
// The replicas run sync rounds without training until the daemon says that they agree. Before each
// round the trainer asks the daemon how things stand, which is called a *meeting*.
//
// That is exact only if a round carries the whole model in fp32. If it carries quantized values or
// one fragment, the rounds are only a *barrier*, which waits until all have called. The replicas
// then start a short separate run in fp32, the *mean run*, and average one *window* of the model
// after another. An Engine may have another way.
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

  // The arguments and the result are those of weightmesh_consensus.
  Status Run(const weightmesh_weights* given, double epsilon, uint64_t timeout_ms,
             weightmesh_agreement* result);

 private:
  // Finishes the round that is still in flight from the training.
  Status EndTraining(const weightmesh_weights* given, const WaitLimit& limit, Weights* weights,
                     weightmesh_agreement* result);
  // A hash of the weights and of the numbers that the trainer shares (its `marks`). It shows
  // whether anything has changed since the last consensus.
  Status Digest(const Weights& weights, uint64_t* digest);
  // Fills caller_.
  Status DescribeCaller(const Weights& weights);
  // Runs the rounds, and after a barrier the exact mean. It tries again if a replica leaves.
  Status Average(const Weights& weights, double epsilon, WaitLimit* limit,
                 weightmesh_agreement* result);
  // After a successful Average, checks that enough of the run has the result, and completes
  // `result`.
  Status Judge(const Weights& weights, weightmesh_agreement* result);
  // The end of `limit`. When that has come, the daemon lets the replicas that are there average, so
  // the limit is extended once by TimeToEnd().
  Clock::time_point EndOf(WaitLimit* limit);
  // The time that the replicas get to finish after the wait for the others has ended.
  Clock::duration TimeToEnd() const;
  // Whether the caller's timeout ends only the wait for the others, and TimeToEnd() follows it.
  bool MeanOutlastsTimeout() const;
  // The daemon's answer at the last meeting.
  ConsensusOutcome meeting() const {
    return ConsensusOutcomeOfWord(session_.page().meeting_result.load());
  }
  // The first meeting, which announces the call.
  void Call(WaitLimit* limit);
  // Runs rounds until the replicas agree within `epsilon`, or in a barrier until all have called.
  Status Agree(const Weights& weights, double epsilon, WaitLimit* limit,
               weightmesh_agreement* result);
  // NO_CONSENSUS if the weights are not finite.
  Status EndConsensus(const Weights& weights, const weightmesh_agreement& result);
  // The engine's mean after a barrier, and the usual way to compute that.
  Status AverageAfterBarrier(const Weights& weights, double epsilon, WaitLimit* limit,
                             weightmesh_agreement* result);
  Status AverageInWindows(const Weights& weights, double epsilon, WaitLimit* limit,
                          const Barrier::OnWindow& on_window, weightmesh_agreement* result);
  // Starts the mean run, whose model is one tensor: `window`, with `size` values.
  Status OpenMeanRun(const weightmesh_weights& window, uint64_t size, const WaitLimit& limit,
                     Attachment* run);
  // Whether a wait during the mean must end early.
  bool EndsMeanRun();
  RoundDriver* rounds() const { return replica_.rounds(); }

  Attachment& replica_;
  LocalModel& model_ = replica_.model_;
  const AttachPlan& plan_ = model_.plan;
  Session& session_ = replica_.session_;
  Participation& participation_ = replica_.participation_;
  Caller caller_;
  ConsensusState state_ = ConsensusState::kUnknown;  // after the last Agree
  bool has_extended_ = false;                        // EndOf has extended the limit
  bool only_receives_ = false;  // this replica is far behind, so it adds nothing to the mean
  // During the mean after a barrier.
  const Weights* weights_ = nullptr;
  Clock::time_point hard_end_;  // EndsMeanRun is true from then on; max(): no such limit
};

}  // namespace weightmesh::client
