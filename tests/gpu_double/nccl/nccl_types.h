// The types of NCCL 2's binary interface that the mock NCCL needs. The CUDA Toolkit has no nccl.h,
// so they are declared here, with the same values and sizes.
//
// The mock NCCL is a preloaded library that lets PyTorch's NCCL backend run on a machine without
// GPUs.
#pragma once

namespace weightmesh::gpu_double::nccl {

enum class Result { kSuccess = 0, kRemoteError = 6 };

enum class DataType {
  kInt8,
  kUint8,
  kInt32,
  kUint32,
  kInt64,
  kUint64,
  kFloat16,
  kFloat32,
  kFloat64,
  kBfloat16,
  kFloat8E4M3,
  kFloat8E5M2,
};

enum class ReduceOp { kSum, kProduct, kMax, kMin, kAverage };

struct UniqueId {
  char text[128];
};

// A rank that gives this color to ncclCommSplit joins no new communicator.
constexpr int kNoColor = -1;

}  // namespace weightmesh::gpu_double::nccl
