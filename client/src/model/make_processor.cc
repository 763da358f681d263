// Chooses by options.memory.
#include "client/src/model/make_processor.h"

#include <system_error>

#include "client/src/gpu/gpu_processor.h"
#include "client/src/weights/host_processor.h"

namespace weightmesh::client {

Status MakeProcessor(const AttachPlan& plan, const Weights& weights, const ModelLayout* model,
                     std::unique_ptr<Processor>* processor) {
  if (plan.memory == WEIGHTMESH_CUDA)
    return MakeGpuProcessor(weights, plan.request.snapshot_memory, model, processor);
  try {
    *processor = std::make_unique<HostProcessor>(model, plan.mix_threads);
  } catch (const std::system_error& error) {
    return Resources("the system gives no " + std::to_string(plan.mix_threads) +
                     " mix_threads: " + error.what() +
                     "; ask for fewer, or raise the trainer's limit of threads (ulimit -u, "
                     "pids.max) or, for their stacks, of address space (ulimit -v)");
  }
  return {};
}

}  // namespace weightmesh::client
