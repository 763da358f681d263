// LocalModel: everything that a replica knows about the trainer's model: its options and tensors,
// their layout in the memory shared with the daemon, and the objects that do arithmetic on them. It
// outlives the replica's connections to the daemon, and is used on the trainer's thread.
//
// A run syncs in one of three ways:
// - It sends the whole model in each round. `processor` then does all the work.
// - It sends one fragment per round, or uses the wire format mod4 or mod8. That needs `stream`.
// - It keeps a shared global model (local_steps="auto"). That needs `global`.
// In the last two cases the run is said to *stream*.
#pragma once

#include <memory>

#include "client/src/model/attach_plan.h"
#include "client/src/model/flat_weights.h"
#include "client/src/sync/fragments/fragment_engine.h"
#include "client/src/sync/global/global_engine.h"
#include "client/src/model/step_keeper.h"
#include "client/src/weights/processor.h"

namespace weightmesh::client {

struct LocalModel {
  // Validates the trainer's arguments, and prepares everything that does not need the daemon.
  // `weights` receives the checked form of `given`.
  Status Prepare(const weightmesh_options* options, const weightmesh_tensor* tensors,
                 const weightmesh_weights* given, Weights* weights);
  // Validates the weights that the trainer passes to a later call.
  Status TakeWeights(const weightmesh_weights* given, Weights* weights);
  // Something other than training has changed the weights, so the outer momentum must end.
  Status ResetOuter(const Weights& weights) const {
    return stream != nullptr ? stream->Reset(weights) : Status{};
  }
  // Only if the run streams: stage lends a buffer for the whole model, into which a joiner receives
  // its first copy. TakeStaged then makes that the trainer's weights.
  std::span<float> stage() const { return global != nullptr ? global->stage() : stream->stage(); }
  Status TakeStaged(const Weights& weights) const {
    return global != nullptr ? flat->Write(weights, 0, stage()) : stream->TakeStaged(weights);
  }
  // Into how many slices one round's data is cut.
  size_t segments() const { return layout.arena.segments.size(); }

  AttachPlan plan;  // the validated options and tensors
  // Where a round's data lies in shared memory. If the run streams, this has no map to the tensors.
  ModelLayout layout;
  // If the run streams: the layout of the whole model in fp32, for copies such as a joiner's.
  ModelLayout whole;
  StepKeeper steps;  // the step and the origin of the weights, if the run counts steps
  std::unique_ptr<Processor> processor;
  std::unique_ptr<FlatWeights> flat;
  // If the run streams, it has one of these.
  std::unique_ptr<FragmentStream> stream;
  std::unique_ptr<GlobalStream> global;

 private:
  Status PrepareArithmetic(const Weights& weights);
};

}  // namespace weightmesh::client
