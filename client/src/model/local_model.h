// LocalModel: the trainer's model, and the arithmetic on it. It outlives the replica's sessions.
// Used by the handle's thread.
#pragma once

#include <memory>

#include "client/src/model/attach_plan.h"
#include "client/src/model/flat_weights.h"
#include "client/src/model/fragment_stream.h"
#include "client/src/model/global_stream.h"
#include "client/src/model/step_keeper.h"
#include "client/src/weights/processor.h"

namespace weightmesh::client {

struct LocalModel {
  // Checks the arguments of the attach, and prepares everything that does not need the daemon.
  Status Prepare(const weightmesh_options* options, const weightmesh_tensor* tensors,
                 const weightmesh_weights* given, Weights* weights);
  // Checks the weights of a later call.
  Status TakeWeights(const weightmesh_weights* given, Weights* weights);
  // The weights have changed, and not by training.
  Status ResetOuter(const Weights& weights) const {
    return stream != nullptr ? stream->Reset(weights) : Status{};
  }
  // If the run streams: room for the whole model, and the call that makes it the weights.
  std::span<float> stage() const { return global != nullptr ? global->stage() : stream->stage(); }
  Status TakeStaged(const Weights& weights) const {
    return global != nullptr ? flat->Write(weights, 0, stage()) : stream->TakeStaged(weights);
  }
  size_t segments() const { return layout.arena.segments.size(); }

  AttachPlan plan;
  ModelLayout layout;  // of the arena; if the run streams, it has no pieces
  ModelLayout whole;   // if the run streams: for `processor`, which then publishes nothing
  StepKeeper steps;    // if the run counts steps
  std::unique_ptr<Processor> processor;
  std::unique_ptr<FlatWeights> flat;
  // If the run streams, it has one of these.
  std::unique_ptr<FragmentStream> stream;
  std::unique_ptr<GlobalStream> global;

 private:
  Status PrepareArithmetic(const Weights& weights);
};

}  // namespace weightmesh::client
