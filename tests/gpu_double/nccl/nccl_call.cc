// Computes the input size of a collective in the mock NCCL, and describes the call in words for the
// error that ranks get if their calls differ (nccl_call.h).
//
// The mock NCCL is a preloaded library that lets PyTorch's NCCL backend run on a machine without
// GPUs.
#include "tests/gpu_double/nccl/nccl_call.h"

#include <array>
#include <cstdio>
#include <cstdlib>

#include "tests/gpu_double/report.h"

namespace weightmesh::gpu_double::nccl {
namespace {

// These tables follow the order of their enums.
constexpr std::array kFunctionNames = {
    "ncclCommInitRank",  "ncclCommSplit", "ncclBroadcast", "ncclReduce",  "ncclAllReduce",
    "ncclReduceScatter", "ncclGather",    "ncclAllGather", "ncclScatter", "ncclSend"};
constexpr std::array kOpNames = {"sum", "product", "max", "min", "average"};
constexpr std::array kTypeNames = {"int8",    "uint8",    "int32",      "uint32",
                                   "int64",   "uint64",   "float16",    "float32",
                                   "float64", "bfloat16", "float8e4m3", "float8e5m2"};
constexpr std::array kTypeBytes = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};

}  // namespace

size_t Call::InputBytes() const { return count * kTypeBytes.at(static_cast<size_t>(type)); }

std::string Call::Describe() const {
  std::string text = kFunctionNames.at(static_cast<size_t>(function));
  text.append("(").append(std::to_string(count));
  text.append(" ").append(kTypeNames.at(static_cast<size_t>(type)));
  if (op != ReduceOp::kSum) text.append(", ").append(kOpNames.at(static_cast<size_t>(op)));
  if (root != 0) text.append(", root ").append(std::to_string(root));
  return text + ")";
}

void Fail(const std::string& reason) {
  std::fprintf(stderr, "mock NCCL: %s\n", reason.c_str());
  std::_Exit(kStrictExit);
}

}  // namespace weightmesh::gpu_double::nccl
