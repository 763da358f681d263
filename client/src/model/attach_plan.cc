// Checks the arguments of weightmesh_attach, and fills in the defaults.
#include "client/src/model/attach_plan.h"

#include <unistd.h>

#include <algorithm>
#include <charconv>
#include <climits>
#include <cmath>
#include <cstdlib>
#include <cstring>
#include <string_view>
#include <utility>

#include "client/src/base/caller_struct.h"
#include "client/src/base/version.h"
#include "client/src/kernels/kernels.h"
#include "client/src/model/tensor_plan.h"
#include "proto/automatic_segments.h"
#include "proto/control_page.h"
#include "proto/transfer.h"

namespace weightmesh::client {
namespace {

std::string OutOfRange(const char* field, uint64_t value, uint64_t first, uint64_t last) {
  return std::string("options.") + field + " is " + std::to_string(value) + ": give " +
         std::to_string(first) + " to " + std::to_string(last) + ", or 0 for the default";
}

// Sets `*to` to `value`, or to `fallback` if `value` is 0. INVALID if it is not in [first, last].
template <typename To>
Status Choose(const char* field, uint64_t value, uint64_t first, uint64_t last, uint64_t fallback,
              To* to) {
  if (value == 0) value = fallback;
  if (value < first || value > last) return Invalid(OutOfRange(field, value, first, last));
  *to = static_cast<To>(value);
  return {};
}

std::string_view Text(const char* text) { return text == nullptr ? "" : text; }

// Empty if the variable is not set.
std::string Variable(const char* name) { return std::string(Text(std::getenv(name))); }

std::string HostName() {
  char hostname[HOST_NAME_MAX + 1] = {};
  if (gethostname(hostname, sizeof hostname - 1) != 0 || *hostname == '\0') return "localhost";
  return hostname;
}

std::string SocketPath(const char* given) {
  if (!Text(given).empty()) return given;
  const std::string from_environment = Variable("WEIGHTMESH_SOCKET");
  return from_environment.empty() ? kSocketPathDefault : from_environment;
}

Status PlanRunId(const char* given, std::string* run_id) {
  const bool is_given = !Text(given).empty();
  *run_id = is_given ? given : Variable("WEIGHTMESH_RUN_ID");
  if (run_id->empty()) {
    return Invalid(
        "options.run_id is empty, and WEIGHTMESH_RUN_ID is not set: give all trainers of one job "
        "the same run_id, or start them by `weightmesh run`");
  }
  return CheckName(is_given ? "options.run_id" : "WEIGHTMESH_RUN_ID", run_id->c_str());
}

Status PlanReplicaName(const char* given, std::string* name) {
  if (!Text(given).empty()) {
    *name = given;
    return CheckName("options.replica_name", given);
  }
  const std::string prefix = Variable("WEIGHTMESH_REPLICA_PREFIX");
  const std::string local_rank = Variable("LOCAL_RANK");
  *name = (prefix.empty() ? HostName() : prefix) + "/" + (local_rank.empty() ? "0" : local_rank);
  const std::string source = prefix.empty() ? "hostname" : "WEIGHTMESH_REPLICA_PREFIX";
  return CheckName("the default replica_name (<" + source + ">/<LOCAL_RANK>)", name->c_str());
}

// The variable is the size of the job, so a transfer ignores it.
Status PlanReplicasMin(const weightmesh_options& options, uint32_t* replicas) {
  const std::string text = Variable("WEIGHTMESH_REPLICAS_MIN");
  if (options.replicas_min != 0 || options.is_transfer != 0 || text.empty()) {
    return Choose("replicas_min", options.replicas_min, 1, kReplicasMinMax, 1, replicas);
  }
  const char* const end = text.data() + text.size();
  const std::from_chars_result read = std::from_chars(text.data(), end, *replicas);
  const bool is_number = read.ec == std::errc() && read.ptr == end;
  if (is_number && *replicas >= 1 && *replicas <= kReplicasMinMax) return {};
  return Invalid("WEIGHTMESH_REPLICAS_MIN is '" + text + "': give a whole number from 1 to " +
                 std::to_string(kReplicasMinMax) + ", or set options.replicas_min");
}

// Only async uses staleness_rounds_max. In another mode a value is a mistake: refuse it.
Status PlanStaleness(const weightmesh_options& options, attach::AttachRequest* request) {
  if (request->mode == attach::Mode::kAsync) {
    return Choose("staleness_rounds_max", options.staleness_rounds_max, 1, kStalenessRoundsMax,
                  kStalenessRoundsDefault, &request->staleness_rounds_max);
  }
  if (options.staleness_rounds_max == 0) return {};
  return Invalid("options.staleness_rounds_max is " + std::to_string(options.staleness_rounds_max) +
                 " and options.mode is not WEIGHTMESH_ASYNC: choose that mode, or leave it 0");
}

Status PlanReplicasMax(const weightmesh_options& options, attach::AttachRequest* request) {
  request->replicas_max = options.replicas_max;
  const bool fits =
      options.replicas_max >= request->replicas_min && options.replicas_max <= kReplicasMinMax;
  if (options.replicas_max == 0 || fits) return {};
  return Invalid("options.replicas_max is " + std::to_string(options.replicas_max) +
                 ": give replicas_min, " + std::to_string(request->replicas_min) + ", to " +
                 std::to_string(kReplicasMinMax) + ", or 0 for any number");
}

Status PlanRejoin(const weightmesh_options& options, AttachPlan* plan) {
  plan->rejoin_timeout_ms = options.rejoin_timeout_ms;
  if (options.rejoin_timeout_ms == WEIGHTMESH_NEVER_REJOIN) return {};
  return Choose("rejoin_timeout_ms", options.rejoin_timeout_ms, 1, kRejoinTimeoutMaxMs,
                kRejoinTimeoutDefaultMs, &plan->rejoin_timeout_ms);
}

Status PlanRegime(const weightmesh_options& options, AttachPlan* plan) {
  constexpr std::string_view kNames[] = {"", "adaptive", "pretraining", "fine-tuning"};
  if (options.regime >= std::size(kNames)) {
    return Invalid("options.regime is " + std::to_string(options.regime) +
                   ": give 0 or a weightmesh_regime");
  }
  if (!plan->has_global_model())
    return options.regime == 0 ? Status() : Invalid(R"(regime needs local_steps="auto")");
  const std::string name = Variable("WEIGHTMESH_REGIME");
  plan->regime = name.empty() ? options.regime : std::ranges::find(kNames, name) - kNames;
  if (plan->regime < std::size(kNames)) return {};
  return Invalid("WEIGHTMESH_REGIME is " + name + ": give pretraining, fine-tuning or adaptive");
}

// The options choose the engine, unless a course has asked for a global model.
Status PlanEngine(const weightmesh_options& options, attach::AttachRequest* request) {
  const bool needs_outer_buffer = Streams(request->wire, options.fragments != 0 ? 1 : 0);
  request->engine = needs_outer_buffer ? attach::Engine::kFragments : attach::Engine::kGossip;
  if (options.engine == WEIGHTMESH_GLOBAL_MODEL && options.fragments != 0)
    request->engine = attach::Engine::kGlobal;
  if (options.engine == 0 || options.engine == std::to_underlying(request->engine)) return {};
  return Invalid("options.engine is " + std::to_string(options.engine) +
                 ", which does not fit the other options: leave it 0");
}

Status PlanGlobalModel(const weightmesh_options& options, AttachPlan* plan) {
  plan->bytes_a_second_max = options.bandwidth_mbit * 1e6 / 8;
  plan->needs_all_updates = options.needs_all_updates != 0;
  plan->requires_daemon = options.requires_daemon != 0;
  if (options.bandwidth_mbit != 0 && !(options.bandwidth_mbit > 0 && plan->has_global_model()))
    return Invalid("bandwidth_mbit must be positive, and needs local_steps=\"auto\"");
  if (Status status = PlanRegime(options, plan); !status.ok()) return status;
  if (options.global_memory > WEIGHTMESH_CUDA) {
    return Invalid("options.global_memory is " + std::to_string(options.global_memory) +
                   ": give WEIGHTMESH_HOST or WEIGHTMESH_CUDA");
  }
  if (options.global_memory == WEIGHTMESH_CUDA) {
    if (!plan->has_global_model() || options.memory != WEIGHTMESH_CUDA)
      return Invalid(R"(global_memory="cuda" needs local_steps="auto", and weights on a GPU)");
    plan->global_memory = WEIGHTMESH_CUDA;
  }
  if (!plan->has_global_model()) return {};
  plan->request.wire = WireFormat::kFp32;
  plan->request.slots = control_page::kSlotsMax;  // they are empty, and a slow reader holds some
  if (options.wire != 0 && options.wire != WEIGHTMESH_MOD4)
    plan->update_bits = options.wire == WEIGHTMESH_FP32 ? 32 : 8;
  return {};
}

Status PlanNumbers(const weightmesh_options& options, AttachPlan* plan) {
  attach::AttachRequest& request = plan->request;
  request.seed = options.seed;
  request.start_round = options.start_round;
  request.follows_progress = options.round_deadline_ms == 0 ? 1 : 0;
  plan->start_timeout_is_hard = options.start_timeout_ms != 0;
  plan->rejoin_timeout_is_hard = options.rejoin_timeout_ms != 0;
  uint64_t start_patience_ms = 0;
  const auto bad = [](const Status& status) { return !status.ok(); };
  Status status;
  if (bad(status = Choose("schedule", options.schedule, WEIGHTMESH_HASH_CYCLE,
                          WEIGHTMESH_EXPONENTIAL, WEIGHTMESH_HASH_CYCLE, &request.schedule)) ||
      bad(status = Choose("mode", options.mode, WEIGHTMESH_LOCKSTEP, WEIGHTMESH_ASYNC,
                          WEIGHTMESH_LOCKSTEP, &request.mode)) ||
      bad(status = Choose("wire", options.wire, WEIGHTMESH_FP32, WEIGHTMESH_MOD4, WEIGHTMESH_FP32,
                          &request.wire)) ||
      bad(status = PlanReplicasMin(options, &request.replicas_min)) ||
      bad(status =
              Choose("round_deadline_ms", options.round_deadline_ms, kRoundDeadlineMinMs,
                     kRoundDeadlineMaxMs, kRoundDeadlineDefaultMs, &request.round_deadline_ms)) ||
      bad(status = Choose("peers", options.peers, 1, kPeersMax, 1, &request.peers)) ||
      bad(status = PlanRejoin(options, plan)) ||
      bad(status = Choose("slots", options.slots, kSlotsMin, control_page::kSlotsMax,
                          control_page::kSlotsDefault, &request.slots)) ||
      bad(status = Choose("mix_threads", options.mix_threads, 1, kMixThreadsMax, 1,
                          &plan->mix_threads)) ||
      bad(status = Choose("start_patience_ms", options.start_patience_ms, 1, kStartTimeoutMaxMs,
                          kStartTimeoutDefaultMs, &start_patience_ms)) ||
      bad(status = Choose("start_timeout_ms", options.start_timeout_ms, 1, kStartTimeoutMaxMs,
                          start_patience_ms, &request.start_timeout_ms)) ||
      bad(status = PlanReplicasMax(options, &request)) ||
      bad(status = PlanStaleness(options, &request)) ||
      bad(status = PlanEngine(options, &request))) {
    return status;
  }
  if (bad(status = PlanGlobalModel(options, plan))) return status;
  request.takes_shares = plan->has_global_model() ? 0 : 1;
  if (options.alpha != 0) request.alpha = options.alpha;
  if (!(request.alpha > 0 && request.alpha <= 1)) {
    return Invalid("options.alpha is " + std::to_string(options.alpha) +
                   ": give a number above 0 and at most 1, or 0 for the default 0.5");
  }
  if (options.memory > WEIGHTMESH_CUDA) {
    return Invalid("options.memory is " + std::to_string(options.memory) +
                   ": give WEIGHTMESH_HOST or WEIGHTMESH_CUDA");
  }
  if (options.memory != 0) plan->memory = static_cast<weightmesh_memory>(options.memory);
  request.weights_on_gpu = plan->memory == WEIGHTMESH_CUDA ? 1 : 0;
  if (options.snapshot_memory > WEIGHTMESH_CUDA) {
    return Invalid("options.snapshot_memory is " + std::to_string(options.snapshot_memory) +
                   ": give WEIGHTMESH_HOST or WEIGHTMESH_CUDA");
  }
  if (options.snapshot_memory == WEIGHTMESH_CUDA) {
    if (plan->memory != WEIGHTMESH_CUDA) {
      return Invalid(
          "options.snapshot_memory is WEIGHTMESH_CUDA and options.memory is not: only weights on a "
          "GPU can have their snapshots there");
    }
    request.snapshot_memory = attach::SnapshotMemory::kCuda;
  }
  if (options.allow_different_init > 1 && options.allow_different_init != WEIGHTMESH_COPY_FIRST) {
    return Invalid("options.allow_different_init is " +
                   std::to_string(options.allow_different_init) +
                   ": give 0, 1 or WEIGHTMESH_COPY_FIRST");
  }
  request.allow_different_init = options.allow_different_init;
  // A slot word keeps 62 bits of the round.
  if (request.start_round >= uint64_t{1} << 61) {
    return Invalid("options.start_round is " + std::to_string(request.start_round) +
                   ": give the round of the checkpoint, below 2^61");
  }
  return {};
}

Status PlanSteps(const weightmesh_options& options, AttachPlan* plan) {
  attach::AttachRequest& request = plan->request;
  request.counts_steps = options.counts_steps;
  request.settings = options.settings == nullptr ? "" : options.settings;
  request.is_transfer = options.is_transfer;
  request.step = options.start_step;
  request.lineage = options.lineage;
  request.shared_step = options.shared_step;
  request.outside_steps = options.outside_steps;
  plan->shared_replicas = options.shared_replicas;
  plan->prepare_join = options.prepare_join;
  plan->open_state = options.open_state;
  plan->state_parts = options.state_parts;
  if (options.open_state != nullptr && options.state_parts - 1 >= transfer::kPartsMax) {
    return Invalid("options.open_state is set: give options.state_parts, 1 to 4096");
  }
  if (options.counts_steps > 1 || options.is_transfer > 1) {
    return Invalid("options.counts_steps or options.is_transfer is above 1: give 0 or 1");
  }
  const bool needs_steps = options.is_transfer != 0 || options.start_step != 0 ||
                           options.outside_steps != 0 || options.lineage != 0 ||
                           !request.settings.empty() || options.prepare_join != nullptr ||
                           options.open_state != nullptr;
  if (needs_steps && options.counts_steps == 0) {
    return Invalid("a field after options.counts_steps is set, and needs it: set counts_steps = 1");
  }
  if (request.settings.size() > kSettingsBytesMax) {
    return Invalid("options.settings has " + std::to_string(request.settings.size()) +
                   " bytes: at most " + std::to_string(kSettingsBytesMax) + "; give a hash");
  }
  return {};
}

// Finds the tied tensors, and takes them out of the flattened model. `*parameters` is the size of
// the model then.
Status PlanTies(const float* const* data, AttachPlan* plan, uint64_t* parameters) {
  std::vector<attach::Tensor>& tensors = plan->request.tensors;
  Status status = plan->ties.Learn(plan->tensor_parameters, data, &tensors);
  *parameters = 0;
  for (size_t i = 0; i < tensors.size(); ++i) {
    if (tensors[i].tied_to != 0) plan->tensor_parameters[i] = 0;
    *parameters += plan->tensor_parameters[i];
  }
  return status;
}

Status PlanFragments(const weightmesh_options& options, uint64_t parameters, AttachPlan* plan) {
  const uint64_t most =
      plan->has_global_model() ? kFragmentsMax : std::min<uint64_t>(kFragmentsMax, parameters);
  if (options.fragments > most) return Invalid(OutOfRange("fragments", options.fragments, 1, most));
  plan->request.fragments = static_cast<uint32_t>(options.fragments);
  plan->touch = options.touch;
  if (options.fragments != 0 && plan->request.mode != attach::Mode::kLockstep) {
    return Invalid(
        "options.fragments is set and options.mode is not lockstep: leave the mode 0, and "
        "weightmesh_step still returns while a fragment is on its way");
  }
  if (plan->request.engine != attach::Engine::kGossip && options.is_transfer != 0) {
    return Invalid("options.is_transfer is set: give no fragments, and no modulo wire");
  }
  return {};
}

// `parameters`: of the model, or of a fragment.
Status PlanSegments(const weightmesh_options& options, uint64_t parameters, AttachPlan* plan) {
  std::vector<uint64_t>& bounds = plan->request.segment_bounds;
  bounds = {0, 1};  // the rounds of a global model are empty
  if (plan->has_global_model()) return {};
  uint64_t segments = options.segments;
  if (options.segment_bounds != nullptr && segments == 0) {
    return Invalid(
        "options.segment_bounds is given and options.segments is 0: set segments to the "
        "number of bounds less one");
  }
  const bool has_fragments = options.fragments != 0;
  const std::string whole = has_fragments ? "a fragment" : "the model";
  if (segments == WEIGHTMESH_SEGMENTS_AUTO || (segments == 0 && has_fragments)) {
    if (options.segment_bounds != nullptr) {
      return Invalid(
          "options.segment_bounds is given and options.segments is WEIGHTMESH_SEGMENTS_AUTO: give "
          "only one of them");
    }
    segments = has_fragments ? AutomaticFragmentSegments(plan->request.wire, parameters)
                             : AutomaticSegments(plan->request.wire, parameters);
  }
  if (segments == 0) segments = parameters < kSegmentsDefault ? parameters : kSegmentsDefault;
  if (segments > parameters) {
    return Invalid("options.segments is " + std::to_string(segments) + " and " + whole + " has " +
                   std::to_string(parameters) + " parameters: give at most one segment for each");
  }
  if (segments > attach::kPayloadBytesMax / 8) {
    return Invalid("options.segments is " + std::to_string(segments) + ": at most " +
                   std::to_string(attach::kPayloadBytesMax / 8));
  }
  if (options.segment_bounds == nullptr) {
    bounds = EqualSegmentBounds(parameters, segments);
    return {};
  }
  bounds.assign(options.segment_bounds, options.segment_bounds + segments + 1);
  if (bounds.front() != 0 || bounds.back() != parameters) {
    return Invalid("options.segment_bounds runs from " + std::to_string(bounds.front()) + " to " +
                   std::to_string(bounds.back()) + ": it must run from 0 to " + whole + "'s " +
                   std::to_string(parameters) + " parameters, in which tied tensors count once");
  }
  for (size_t k = 0; k < segments; ++k) {
    if (bounds[k] >= bounds[k + 1]) {
      return Invalid("options.segment_bounds[" + std::to_string(k + 1) + "] is " +
                     std::to_string(bounds[k + 1]) + ", not above the bound before it (" +
                     std::to_string(bounds[k]) + "): bounds must ascend");
    }
  }
  return {};
}

// TensorMemory checks whether the tensors overlap.
Status CheckPointers(const weightmesh_weights& weights, size_t tensors_of_model) {
  if (weights.count != tensors_of_model) {
    return Invalid("weights.count is " + std::to_string(weights.count) + " and the model has " +
                   std::to_string(tensors_of_model) +
                   " tensors: pass one pointer for each tensor of weightmesh_attach");
  }
  if (weights.data == nullptr) {
    return Invalid("weights.data is null: pass one pointer for each tensor");
  }
  if (weights.flags != 0) {
    return Invalid("weights.flags is " + std::to_string(weights.flags) +
                   ": this release has none, give 0");
  }
  for (size_t i = 0; i < weights.count; ++i) {
    const void* const data = weights.data[i];
    if (data == nullptr) {
      return Invalid("weights.data[" + std::to_string(i) +
                     "] is null: point it to the tensor's values");
    }
    if (reinterpret_cast<uintptr_t>(data) % alignof(float) != 0) {
      return Invalid("weights.data[" + std::to_string(i) +
                     "] is not aligned to 4 bytes: pass fp32 memory");
    }
  }
  return {};
}

// All tensors are fp32.
float* const* DataOf(const weightmesh_weights& weights) {
  return reinterpret_cast<float* const*>(weights.data);
}

Status ReadCallersWeights(const weightmesh_weights* given, weightmesh_weights* weights) {
  if (given == nullptr) return Invalid("weights is null: pass a weightmesh_weights");
  return ReadStruct("weights", given, weights);
}

}  // namespace

Status PlanNames(const weightmesh_options& options, AttachPlan* plan) {
  plan->socket_path = SocketPath(options.socket_path);
  plan->request.client_version = kClientVersion;
  if (Status status = PlanRunId(options.run_id, &plan->request.run_id); !status.ok()) return status;
  return PlanReplicaName(options.replica_name, &plan->request.replica_name);
}

Status ReadWeights(const weightmesh_weights* given, AttachPlan* plan, Weights* weights) {
  weightmesh_weights callers;
  Status status = ReadCallersWeights(given, &callers);
  if (status.ok()) status = CheckPointers(callers, plan->tensor_parameters.size());
  if (!status.ok()) return status;
  *weights = {DataOf(callers),       callers.stream,   callers.untrained, callers.decay,
              callers.learning_rate, callers.replaced, callers.samples};
  return plan->ties.Check(weights->data, plan->request.tensors);
}

Status MakeAttachPlan(const weightmesh_options* given, const weightmesh_tensor* tensors,
                      const weightmesh_weights* given_weights, AttachPlan* plan, Weights* weights) {
  if (given == nullptr) return Invalid("options is null: pass a weightmesh_options");
  weightmesh_options options;
  weightmesh_weights callers;
  uint64_t parameters = 0;
  Status status = CheckCpuVariable();
  if (status.ok()) status = ReadStruct("options", given, &options);
  if (status.ok()) status = PlanNames(options, plan);
  if (status.ok()) status = PlanNumbers(options, plan);
  if (status.ok()) status = PlanSteps(options, plan);
  if (status.ok()) status = ReadCallersWeights(given_weights, &callers);
  if (status.ok()) status = PlanTensors(tensors, callers.count, plan);
  if (status.ok()) status = CheckPointers(callers, plan->tensor_parameters.size());
  if (status.ok()) status = PlanTies(DataOf(callers), plan, &parameters);
  if (status.ok()) status = PlanFragments(options, parameters, plan);
  const uint64_t in_round = FragmentParameters(parameters, std::max(plan->request.fragments, 1u));
  if (status.ok()) status = PlanSegments(options, in_round, plan);
  if (!status.ok()) return status;
  plan->progress = options.progress;
  plan->progress_context = options.progress_context;
  *weights = {DataOf(callers), callers.stream};
  return {};
}

}  // namespace weightmesh::client
