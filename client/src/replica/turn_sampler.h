// TurnSampler: samples a few weights around each sync, for the SameDataWatch, which detects
// replicas that train on identical batches. It is for runs that sync the whole model at once, and
// runs on the trainer's thread.
//
// In a sync, or *turn*, the replica *publishes* its weights for the peers, and later *mixes*
// (averages) theirs into its own. The training may go on in between. From samples at those times,
// this class separates what training has changed from what the averaging has changed (the *pull*).
#pragma once

#include <cstddef>
#include <vector>

#include "client/src/guards/same_data_watch.h"
#include "client/src/model/attach_plan.h"
#include "client/src/model/flat_weights.h"

namespace weightmesh::client {

class TurnSampler {
 public:
  // `flat` must outlive this.
  TurnSampler(const AttachPlan& plan, const FlatWeights* flat);

  // Call it when something other than training has changed the weights.
  void Reset(const Weights& weights);
  void BeforePublish(const Weights& weights);
  void BeforeMix(const Weights& weights);
  void AfterMix(const Weights& weights);
  // Passes the samples of the last complete turn to `watch`.
  void ShowTurn(const Weights& weights, SameDataWatch* watch) const;

 private:
  const FlatWeights* const flat_;
  std::vector<ParameterRange> ranges_;
  std::vector<size_t> tensors_;  // by range: the index of its tensor
  // Each has the values of all ranges. They are members so that a round allocates nothing.
  std::vector<float> unmoved_;  // the last published weights plus the pull since then
  std::vector<float> before_;   // the previous unmoved_, from which the training has started
  std::vector<float> published_;
  std::vector<float> pulls_;
  std::vector<float> mixed_;
};

}  // namespace weightmesh::client
