// Chooses the Processor for a trainer.
#pragma once

#include <memory>

#include "client/src/model/attach_plan.h"
#include "client/src/weights/processor.h"

namespace weightmesh::client {

// For the memory that `plan` names and the place of `weights`. `model` must outlive the processor.
// RESOURCES if the system gives no threads or no memory of the GPU; REFUSED if weights on a GPU
// cannot be used here. The message says why.
Status MakeProcessor(const AttachPlan& plan, const Weights& weights, const ModelLayout* model,
                     std::unique_ptr<Processor>* processor);

}  // namespace weightmesh::client
