// AttachPlan: the checked request of one attach, with the defaults filled in. Pure, except for the
// environment (the variables of `weightmesh run`, LOCAL_RANK, WEIGHTMESH_CPU) and the hostname.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

#include "client/include/weightmesh/weightmesh.h"
#include "client/src/base/status.h"
#include "client/src/link/progress_caller.h"
#include "client/src/weights/processor.h"
#include "client/src/weights/tensor_memory.h"
#include "proto/attach.h"

namespace weightmesh::client {

inline constexpr char kSocketPathDefault[] = "/run/weightmesh/attach.sock";
constexpr uint64_t kSegmentsDefault = 18;
constexpr uint64_t kRoundDeadlineDefaultMs = 5000;
constexpr uint64_t kRoundDeadlineMinMs = 10;
constexpr uint64_t kRoundDeadlineMaxMs = 3'600'000;
constexpr uint64_t kStartTimeoutDefaultMs = 600'000;
constexpr uint64_t kStartTimeoutMaxMs = 30ull * 24 * 3'600'000;
constexpr uint32_t kReplicasMinMax = 4096;
constexpr uint32_t kStalenessRoundsDefault = 8;
constexpr uint32_t kStalenessRoundsMax = 1024;
constexpr uint32_t kRejoinTimeoutDefaultMs = 30'000;
constexpr uint32_t kRejoinTimeoutMaxMs = 3'600'000;
constexpr uint32_t kSlotsMin = 2;
constexpr uint32_t kMixThreadsMax = 64;
constexpr size_t kNameBytesMax = 255;  // of run_id, replica_name and a tensor's name
constexpr size_t kTensorRankMax = 64;
constexpr uint64_t kParametersMax = 1ull << 44;  // so that no size of an arena overflows

struct AttachPlan {
  std::string socket_path;
  attach::AttachRequest request;
  std::vector<uint64_t> tensor_parameters;            // of each tensor; 0: tied to an earlier one
  std::vector<std::array<uint64_t, 2>> whole_shapes;  // as in weightmesh_tensor
  std::vector<bool> is_table;                         // the same
  TensorMemory ties;
  uint64_t shared_replicas = 0;
  uint32_t mix_threads = 1;
  weightmesh_memory memory = WEIGHTMESH_HOST;            // where the trainer's weights are
  uint32_t rejoin_timeout_ms = kRejoinTimeoutDefaultMs;  // WEIGHTMESH_NEVER_REJOIN: never
  // Whether the trainer has given these two timeouts. Otherwise they count from the last progress.
  bool start_timeout_is_hard = false;
  bool rejoin_timeout_is_hard = false;
  ProgressCaller::Callback progress = nullptr;
  void* progress_context = nullptr;
  decltype(weightmesh_options::prepare_join) prepare_join = nullptr;
  decltype(weightmesh_options::touch) touch = nullptr;
  decltype(weightmesh_options::open_state) open_state = nullptr;
  uint64_t state_parts = 0;
  weightmesh_memory global_memory = WEIGHTMESH_HOST;
  uint32_t update_bits = 0;  // 0: as the link allows
  double bytes_a_second_max = 0;
  uint64_t regime = 0;  // as in weightmesh_options
  bool requires_daemon = false;
  bool needs_all_updates = false;

  bool has_global_model() const { return request.engine == attach::Engine::kGlobal; }
  bool counts_steps() const { return request.counts_steps != 0; }
};

// Checks the arguments of weightmesh_attach, and fills `plan` and `weights` from them. Does not
// read the weights' values, so their digest is missing in the plan. The message of
// WEIGHTMESH_INVALID names the first wrong field, its value and its range.
Status MakeAttachPlan(const weightmesh_options* options, const weightmesh_tensor* tensors,
                      const weightmesh_weights* given, AttachPlan* plan, Weights* weights);

// The part of that which finds the socket, the run_id and the replica_name.
Status PlanNames(const weightmesh_options& options, AttachPlan* plan);

// Checks the weights of a later call: they must fit the model and the tied tensors of the attach.
Status ReadWeights(const weightmesh_weights* given, AttachPlan* plan, Weights* weights);

}  // namespace weightmesh::client
