// Validates the names, shapes and kinds of the tensors that a trainer describes when it connects to
// its daemon. It enters them in the AttachPlan, which is the checked form of all the trainer's
// arguments. The daemons later compare the descriptions between replicas. Each error message names
// the tensor and the fix.
//
// weightmesh_tensor cannot grow, so later releases have given its `reserved` fields a meaning:
//
//   [0], [1]  if the tensor is a shard: the rows and columns of the whole tensor
//   [2]       1 marks an embedding table or an output layer
//   [3]       must be 0
//
// PlanTensors is the entry point, and runs after the trainer's options have been entered in the
// plan. `plan->request` is what the daemon receives, while `tensor_parameters`, `is_table` and
// `whole_shapes` stay in the library. Each has one element for each tensor.
#include "client/src/model/tensor_plan.h"

#include <cstring>
#include <string_view>
#include <unordered_set>

namespace weightmesh::client {
namespace {

// Validates one tensor, and appends it to `plan`.
Status PlanTensor(const weightmesh_tensor& tensor, size_t index, AttachPlan* plan) {
  std::string what = "tensors[" + std::to_string(index) + "]";
  if (Status status = CheckName(what + ".name", tensor.name); !status.ok()) return status;
  what += " ('" + std::string(tensor.name) + "')";
  if (tensor.rank > kTensorRankMax) {
    return Invalid(what + " has rank " + std::to_string(tensor.rank) + ": at most " +
                   std::to_string(kTensorRankMax));
  }
  if (tensor.rank > 0 && tensor.shape == nullptr) {
    return Invalid(what + " has rank " + std::to_string(tensor.rank) +
                   " and a null shape: point shape to its extents");
  }
  // The format 0 is the default, and means fp32.
  if (tensor.format != 0 && tensor.format != WEIGHTMESH_FP32) {
    return Invalid(what + " has format " + std::to_string(tensor.format) +
                   ": only WEIGHTMESH_FP32 is mixed; give the fp32 master weights");
  }
  // A *statistic* is a buffer such as a running mean, which is averaged but not trained.
  if (tensor.kind > WEIGHTMESH_STATISTIC) {
    return Invalid(what + " has kind " + std::to_string(tensor.kind) +
                   ": give WEIGHTMESH_WEIGHT or WEIGHTMESH_STATISTIC");
  }
  if (tensor.reserved[2] > 1 || tensor.reserved[3] != 0) {
    return Invalid(what + " sets a reserved field: leave it 0, or install the library of the " +
                   "release whose header the trainer was compiled with");
  }
  uint64_t parameters = 1;
  for (size_t axis = 0; axis < tensor.rank; ++axis) {
    const uint64_t extent = tensor.shape[axis];
    if (extent == 0) {
      return Invalid(what + " has extent 0 on axis " + std::to_string(axis) +
                     ": leave empty tensors out");
    }
    if (__builtin_mul_overflow(parameters, extent, &parameters) || parameters > kParametersMax) {
      return Invalid(what + " has more than 2^44 parameters: check its shape");
    }
  }
  plan->tensor_parameters.push_back(parameters);
  plan->is_table.push_back(tensor.reserved[2] == 1);
  attach::Tensor described;
  described.name = tensor.name;
  const uint64_t rows = tensor.reserved[0];
  const uint64_t columns = tensor.reserved[1];
  plan->whole_shapes.push_back({rows, columns});
  // The tensor is a shard. Its first dimension counts as its rows, and all others as its columns.
  if (rows != 0 || columns != 0) {
    const uint64_t own_rows = tensor.rank != 0 ? tensor.shape[0] : 1;
    if (rows < own_rows || columns < parameters / own_rows)
      return Invalid(
          what + " does not fit into its whole shape: give both numbers in `reserved`, or none");
    // With local_steps="auto", the way in which the model is sliced depends on the whole shape.
    // Putting it into the name makes the daemon refuse a replica that has another one.
    if (plan->has_global_model())
      described.name += " of " + std::to_string(rows) + " x " + std::to_string(columns);
    Status status = CheckName(what + " with its whole shape", described.name.c_str());
    if (!status.ok()) return status;
  }
  described.shape.assign(tensor.shape, tensor.shape + tensor.rank);
  if (tensor.kind == WEIGHTMESH_STATISTIC) described.kind = attach::TensorKind::kStatistic;
  plan->request.tensors.push_back(std::move(described));
  return {};
}

}  // namespace

// Checks that `name` is neither empty nor too long, and has no control characters. `what` names the
// argument in the error message.
Status CheckName(const std::string& what, const char* name) {
  if (name == nullptr || *name == '\0') return Invalid(what + " is empty: give it a name");
  const size_t bytes = strnlen(name, kNameBytesMax + 1);
  if (bytes > kNameBytesMax) {
    return Invalid(what + " is longer than " + std::to_string(kNameBytesMax) +
                   " bytes: shorten it");
  }
  for (size_t i = 0; i < bytes; ++i) {
    const auto byte = static_cast<unsigned char>(name[i]);
    if (byte < 0x20 || byte == 0x7f) {
      return Invalid(what + " holds a control character at byte " + std::to_string(i) +
                     ": use printable text");
    }
  }
  return {};
}

// Validates and enters each tensor. It also checks that the names are unique, and the model's size.
Status PlanTensors(const weightmesh_tensor* tensors, size_t tensor_count, AttachPlan* plan) {
  if (tensors == nullptr || tensor_count == 0) {
    return Invalid("tensors is empty: describe at least one tensor of the model");
  }
  // All descriptions must fit into one request to the daemon.
  if (tensor_count > attach::kPayloadBytesMax / 16) {
    return Invalid("weights.count is " + std::to_string(tensor_count) + ": at most " +
                   std::to_string(attach::kPayloadBytesMax / 16));
  }
  std::unordered_set<std::string_view> names;
  uint64_t parameters = 0;
  for (size_t i = 0; i < tensor_count; ++i) {
    if (Status status = PlanTensor(tensors[i], i, plan); !status.ok()) return status;
    if (!names.insert(tensors[i].name).second) {
      return Invalid("tensors[" + std::to_string(i) + "] has the name '" + tensors[i].name +
                     "' of an earlier tensor: give every tensor its own name");
    }
    parameters += plan->tensor_parameters.back();
    if (parameters > kParametersMax) {
      return Invalid("the model has more than 2^44 parameters: check the shapes");
    }
  }
  return {};
}

}  // namespace weightmesh::client
