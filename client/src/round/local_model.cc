// Prepares a LocalModel when a trainer connects to its daemon. It validates the tensors, computes
// their layout in the shared memory (the *arena*), and creates the Processor that does the
// arithmetic on the CPU or the GPU, and the Engine that syncs.
#include "client/src/round/local_model.h"

#include <numeric>
#include <system_error>
#include <utility>

#include "client/src/gpu/gpu_processor.h"
#include "client/src/sync/fragments/fragment_engine.h"
#include "client/src/sync/global/global_engine.h"
#include "client/src/sync/gossip/gossip_engine.h"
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

std::unique_ptr<Engine> MakeEngine(const LocalModel& model) {
  switch (model.plan.request.engine) {
    case attach::Engine::kGossip:
      return std::make_unique<GossipEngine>(model.layout.wire, model.flat.get());
    case attach::Engine::kFragments:
      return std::make_unique<FragmentEngine>(model.plan, model.layout.arena, model.flat.get());
    case attach::Engine::kGlobal:
      return std::make_unique<GlobalEngine>(&model.plan, model.flat.get());
  }
  std::unreachable();
}

}  // namespace

// Also completes the request to the daemon. That has a digest of the weights, by which the daemons
// find out whether the replicas begin with the same ones.
Status LocalModel::Prepare(const weightmesh_options* options, const weightmesh_tensor* tensors,
                           const weightmesh_weights* given, Weights* weights) {
  Status status = MakeAttachPlan(options, tensors, given, &plan, weights);
  if (!status.ok()) return status;
  attach::AttachRequest& request = plan.request;
  layout.wire = request.wire;
  // The arena's control memory has one row for each slice that a round fetches from a peer.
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
  const bool is_gossip = plan.request.engine == attach::Engine::kGossip;
  // The other engines lay out their rounds themselves. The processor then only copies the whole
  // model in fp32, as for a joiner, and gets a layout for that.
  if (!is_gossip) {
    whole.arena = FirstCopyLayout(EqualSegmentBounds(parameters, layout.arena.segments.size()));
  }
  ModelLayout& used = is_gossip ? layout : whole;
  used.pieces = PieceMap(plan.tensor_parameters, used.arena, used.wire);
  for (const attach::Tensor& tensor : plan.request.tensors) {
    used.is_statistic.push_back(tensor.kind == attach::TensorKind::kStatistic);
  }
  Status status = MakeProcessor(plan, weights, &used, &processor);
  if (status.ok()) status = processor->Check(weights);
  if (!status.ok()) return status;
  flat = std::make_unique<FlatWeights>(&plan, processor.get());
  engine = MakeEngine(*this);
  return engine->Prepare(processor.get());
}

// Validates the weights that the trainer passes to a later call.
Status LocalModel::TakeWeights(const weightmesh_weights* given, Weights* weights) {
  Status status = ReadWeights(given, &plan, weights);
  return status.ok() ? processor->Check(*weights) : status;
}

}  // namespace weightmesh::client
