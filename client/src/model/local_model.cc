// Prepares a LocalModel when a trainer attaches (local_model.h): it validates the tensors, computes
// their layout in shared memory, and creates the CPU or GPU processor, with the fragment stream or
// global model that the options ask for.
#include "client/src/model/local_model.h"

#include <numeric>
#include <system_error>

#include "client/src/gpu/gpu_processor.h"
#include "client/src/weights/host_processor.h"
#include "proto/control_page.h"

namespace weightmesh::client {
namespace {

Status MakeProcessor(const AttachPlan& plan, const Weights& weights, const ModelLayout* model,
                     std::unique_ptr<Processor>* processor) {
  if (plan.memory == WEIGHTMESH_CUDA)
    return MakeGpuProcessor(weights, plan.request.snapshot_memory, model, processor,
                            plan.global_memory);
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

}  // namespace

Status LocalModel::Prepare(const weightmesh_options* options, const weightmesh_tensor* tensors,
                           const weightmesh_weights* given, Weights* weights) {
  Status status = MakeAttachPlan(options, tensors, given, &plan, weights);
  if (!status.ok()) return status;
  attach::AttachRequest& request = plan.request;
  layout.wire = request.wire;
  const size_t rows = request.peers * (request.segment_bounds.size() - 1);
  layout.arena =
      MakeArenaLayout(request.segment_bounds, layout.wire, request.slots,
                      control_page::ControlMemoryBytes(rows, plan.counts_steps()), request.peers);
  status = PrepareArithmetic(*weights);
  WeightsDigest digest;
  if (status.ok()) status = processor->Digest(*weights, plan.tensor_parameters, &digest);
  if (!status.ok()) return status;
  request.weights_digest_high = digest.high;
  request.weights_digest_low = digest.low;
  if (request.snapshot_memory == attach::SnapshotMemory::kCuda) {
    request.gpu_uuid = processor->gpu_uuid();
  }
  steps.Set({.step = request.step});
  steps.Continue(request.lineage, request.shared_step, plan.shared_replicas);
  return {};
}

Status LocalModel::PrepareArithmetic(const Weights& weights) {
  const uint64_t parameters =
      std::reduce(plan.tensor_parameters.begin(), plan.tensor_parameters.end());
  if (plan.streams()) {
    whole.arena = FirstCopyLayout(EqualSegmentBounds(parameters, layout.arena.segments.size()));
  }
  ModelLayout& used = plan.streams() ? whole : layout;
  used.pieces = PieceMap(plan.tensor_parameters, used.arena, used.wire);
  for (const attach::Tensor& tensor : plan.request.tensors) {
    used.is_statistic.push_back(tensor.kind == attach::TensorKind::kStatistic);
  }
  Status status = MakeProcessor(plan, weights, &used, &processor);
  if (status.ok()) status = processor->Check(weights);
  if (!status.ok()) return status;
  flat = std::make_unique<FlatWeights>(&plan, processor.get());
  if (!plan.streams()) return {};
  if (plan.has_global_model) {
    global = std::make_unique<GlobalStream>(&plan, flat.get());
    return global->Prepare(processor.get());
  }
  stream = std::make_unique<FragmentStream>(plan, layout.arena, flat.get());
  return stream->Prepare(processor.get());
}

Status LocalModel::TakeWeights(const weightmesh_weights* given, Weights* weights) {
  Status status = ReadWeights(given, &plan, weights);
  return status.ok() ? processor->Check(*weights) : status;
}

}  // namespace weightmesh::client
