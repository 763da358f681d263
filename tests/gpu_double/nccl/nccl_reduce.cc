// The element-wise reductions of the mock NCCL, such as the sum for an all-reduce, computed on the
// CPU for each of NCCL's data types.
//
// The mock NCCL is a preloaded library that lets PyTorch's NCCL backend run on a machine without
// GPUs. `inputs` holds the raw bytes of each rank. 16-bit floats are accumulated in float32.
#include "tests/gpu_double/nccl/nccl_reduce.h"

#include <cuda_bf16.h>
#include <cuda_fp16.h>

#include <algorithm>
#include <cstdint>
#include <cstring>

namespace weightmesh::gpu_double::nccl {
namespace {

template <typename Value>
Value Load(const std::string& bytes, size_t index) {
  Value value;
  std::memcpy(static_cast<void*>(&value), bytes.data() + index * sizeof value, sizeof value);
  return value;
}

template <typename Value>
Value Combine(ReduceOp op, Value a, Value b) {
  switch (op) {
    case ReduceOp::kSum:
    case ReduceOp::kAverage:
      return a + b;
    case ReduceOp::kProduct:
      return a * b;
    case ReduceOp::kMax:
      return std::max(a, b);
    case ReduceOp::kMin:
      return std::min(a, b);
  }
  Fail("this reduction is not implemented");
}

template <typename Value, typename Accumulator = Value>
std::string ReduceAs(const Call& call, const Inputs& inputs) {
  std::string output(call.InputBytes(), '\0');
  for (size_t i = 0; i < call.count; ++i) {
    Accumulator total = Load<Value>(inputs[0], i);
    for (size_t rank = 1; rank < inputs.size(); ++rank) {
      total = Combine<Accumulator>(call.op, total, Load<Value>(inputs[rank], i));
    }
    if (call.op == ReduceOp::kAverage) total /= static_cast<Accumulator>(inputs.size());
    const Value value = total;
    std::memcpy(output.data() + i * sizeof value, &value, sizeof value);
  }
  return output;
}

}  // namespace

std::string Reduce(const Call& call, const Inputs& inputs) {
  switch (call.type) {
    case DataType::kInt8:
      return ReduceAs<int8_t>(call, inputs);
    case DataType::kUint8:
      return ReduceAs<uint8_t>(call, inputs);
    case DataType::kInt32:
      return ReduceAs<int32_t>(call, inputs);
    case DataType::kUint32:
      return ReduceAs<uint32_t>(call, inputs);
    case DataType::kInt64:
      return ReduceAs<int64_t>(call, inputs);
    case DataType::kUint64:
      return ReduceAs<uint64_t>(call, inputs);
    case DataType::kFloat16:
      return ReduceAs<__half, float>(call, inputs);
    case DataType::kFloat32:
      return ReduceAs<float>(call, inputs);
    case DataType::kFloat64:
      return ReduceAs<double>(call, inputs);
    case DataType::kBfloat16:
      return ReduceAs<__nv_bfloat16, float>(call, inputs);
    default:
      Fail(call.Describe() + " is not implemented");
  }
}

}  // namespace weightmesh::gpu_double::nccl
