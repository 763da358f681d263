// LocalModel: everything that a replica knows about the trainer's model: its options and tensors,
// their layout in the memory shared with the daemon, and the objects that do arithmetic on them. It
// outlives the replica's connections to the daemon, and is used on the trainer's thread.
#pragma once

#include <memory>

#include "client/src/model/attach_plan.h"
#include "client/src/model/flat_weights.h"
#include "client/src/model/step_keeper.h"
#include "client/src/sync/engine.h"
#include "client/src/weights/processor.h"

namespace weightmesh::client {

struct LocalModel {
  // Validates the trainer's arguments, and prepares everything that does not need the daemon.
  // `weights` receives the checked form of `given`.
  Status Prepare(const weightmesh_options* options, const weightmesh_tensor* tensors,
                 const weightmesh_weights* given, Weights* weights);
  // Validates the weights that the trainer passes to a later call.
  Status TakeWeights(const weightmesh_weights* given, Weights* weights);
  // Into how many slices one round's data is cut.
  size_t segments() const { return layout.arena.segments.size(); }

  AttachPlan plan;  // the validated options and tensors
  // Where a round's data lies in shared memory. Only gossip has a map to the tensors here.
  ModelLayout layout;
  // For the other engines: the layout of the whole model in fp32, for copies such as a joiner's.
  ModelLayout whole;
  StepKeeper steps;  // the step and the origin of the weights, if the run counts steps
  std::unique_ptr<Processor> processor;
  std::unique_ptr<FlatWeights> flat;
  std::unique_ptr<Engine> engine;

 private:
  Status PrepareArithmetic(const Weights& weights);
};

}  // namespace weightmesh::client
