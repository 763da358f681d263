// TurnSampler: samples a few weights before and after each sync round, and passes them to a
// SameDataWatch, which detects replicas that train on identical batches. It is for runs without
// fragments, and runs on the trainer's thread.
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

  // The weights have changed, and not by training.
  void Reset(const Weights& weights);
  void BeforePublish(const Weights& weights);
  void BeforeMix(const Weights& weights);
  void AfterMix(const Weights& weights);
  // Shows the round that was mixed last.
  void ShowTurn(const Weights& weights, SameDataWatch* watch) const;

 private:
  const FlatWeights* const flat_;
  std::vector<ParameterRange> ranges_;
  std::vector<size_t> tensors_;  // of each range
  // Each has the values of all ranges. They are members so that a round allocates nothing.
  std::vector<float> unmoved_;  // what the weights would be without the steps since the publish
  std::vector<float> before_;
  std::vector<float> published_;
  std::vector<float> pulls_;
  std::vector<float> mixed_;
};

}  // namespace weightmesh::client
