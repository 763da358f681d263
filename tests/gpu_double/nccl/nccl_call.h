// Call: the arguments of a collective that must be equal on all ranks of the mock NCCL.
//
// The mock NCCL is a preloaded library that lets PyTorch's NCCL backend run on a machine without
// GPUs. Its ranks send each other their Calls and compare them, so that a mismatch fails with a
// message instead of hanging.
#pragma once

#include <cstddef>
#include <string>

#include "tests/gpu_double/nccl/nccl_types.h"

namespace weightmesh::gpu_double::nccl {

enum class Function {
  kInit,
  kSplit,
  kBroadcast,
  kReduce,
  kAllReduce,
  kReduceScatter,
  kGather,
  kAllGather,
  kScatter,
  kSend,  // and the ncclRecv that meets it
};

struct Call {
  Function function = Function::kInit;
  DataType type = DataType::kUint8;
  size_t count = 0;  // the number of values in one rank's input
  ReduceOp op = ReduceOp::kSum;
  int root = 0;

  bool operator==(const Call&) const = default;
  size_t InputBytes() const;
  std::string Describe() const;
};

// Prints the reason, and ends the process with kStrictExit. An error code would not be enough,
// because a short script can end before PyTorch's watchdog sees it.
[[noreturn]] void Fail(const std::string& reason);

}  // namespace weightmesh::gpu_double::nccl
