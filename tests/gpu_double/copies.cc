// Copies and fills between host and GPU memory.
#include <cstddef>
#include <cstring>
#include <utility>
#include <vector>

#include "tests/gpu_double/calls.h"
#include "tests/gpu_double/contexts.h"
#include "tests/gpu_double/counts.h"
#include "tests/gpu_double/memory/address_space.h"
#include "tests/gpu_double/memory/fault_guard.h"
#include "tests/gpu_double/report.h"
#include "tests/gpu_double/streams.h"

namespace weightmesh::gpu_double {
namespace {

// Where the double reaches memory for a copy, which may use any host memory. 0 after reporting a
// misuse.
uintptr_t Reach(CUcontext context, uintptr_t address, size_t bytes, bool write) {
  const Range* const range = FindRange(address);
  if (!IsGpuAddress(address) && (range == nullptr || range->IsHostMemory())) return address;
  const Access access = AccessOf(context->gpu, address, bytes, write);
  if (access.host == 0) {
    Misuse(CUDA_ERROR_ILLEGAL_ADDRESS,
           std::string(write ? "writes to " : "reads from ") + access.why);
  }
  return access.host;
}

CUresult RunChecked(const std::function<void()>& run) {
  if (RunGuarded(run)) return CUDA_SUCCESS;
  return Misuse(CUDA_ERROR_ILLEGAL_ADDRESS, "touches host memory that is not mapped");
}

// Each context need only reach its own side.
CUresult CopyBetween(CUcontext to_context, CUdeviceptr to, CUcontext from_context, CUdeviceptr from,
                     size_t bytes) {
  if (bytes == 0) return CUDA_SUCCESS;
  void* const target = reinterpret_cast<void*>(Reach(to_context, to, bytes, true));
  const void* const source = reinterpret_cast<const void*>(Reach(from_context, from, bytes, false));
  if (target == nullptr || source == nullptr) return CUDA_ERROR_ILLEGAL_ADDRESS;
  return RunChecked([=] { std::memmove(target, source, bytes); });
}

CUresult Fill(CUcontext context, CUdeviceptr to, unsigned char value, size_t bytes) {
  void* const target = reinterpret_cast<void*>(Reach(context, to, bytes, true));
  if (target == nullptr) return CUDA_ERROR_ILLEGAL_ADDRESS;
  return RunChecked([=] { std::memset(target, value, bytes); });
}

// What a network card has written, and the GPU does not see yet.
struct RemoteWrite {
  CUcontext context;
  CUdeviceptr to;
  std::vector<std::byte> bytes;
};

std::vector<RemoteWrite>& RemoteWrites() {
  static auto* const writes = new std::vector<RemoteWrite>;
  return *writes;
}

CUresult FinishRemoteWrites() {
  CUresult result = CUDA_SUCCESS;
  for (const RemoteWrite& write : std::exchange(RemoteWrites(), {})) {
    const CUresult written =
        CopyBetween(write.context, write.to, write.context,
                    reinterpret_cast<CUdeviceptr>(write.bytes.data()), write.bytes.size());
    if (written != CUDA_SUCCESS) result = written;
  }
  return result;
}

}  // namespace

CUresult Copy(CUcontext context, CUdeviceptr to, CUdeviceptr from, size_t bytes) {
  return CopyBetween(context, to, context, from, bytes);
}

extern "C" {

// Host memory that is not page-locked is copied late, too. CUDA may do that, but need not.
CUresult cuMemcpyAsync(CUdeviceptr to, CUdeviceptr from, size_t bytes, CUstream stream) {
  GPU_DOUBLE_CALL(kContext)
  const CUcontext context = CurrentContext();
  if (IsGpuAddress(to) != IsGpuAddress(from)) {
    cuDoubleCounts()->bus_bytes += bytes;
    cuDoubleCounts()->pageable_copies += FindRange(IsGpuAddress(to) ? from : to) == nullptr ? 1 : 0;
  }
  return Queue(stream, {"copy", [=] { return Copy(context, to, from, bytes); }});
}

CUresult cuMemcpyPeerAsync(CUdeviceptr to, CUcontext to_context, CUdeviceptr from,
                           CUcontext from_context, size_t bytes, CUstream stream) {
  GPU_DOUBLE_CALL(kContext)
  return Queue(stream, {"copy between GPUs",
                        [=] { return CopyBetween(to_context, to, from_context, from, bytes); }});
}

CUresult cuMemsetD8Async(CUdeviceptr to, unsigned char value, size_t bytes, CUstream stream) {
  GPU_DOUBLE_CALL(kContext)
  const CUcontext context = CurrentContext();
  return Queue(stream, {"fill", [=] { return Fill(context, to, value, bytes); }});
}

Counts* cuDoubleCounts() {
  static thread_local Counts counts;
  return &counts;
}

// No function of CUDA: with it a test plays a network card that writes into GPU memory.
CUresult cuDoubleWriteRemotely(CUdeviceptr to, const void* from, size_t bytes) {
  GPU_DOUBLE_CALL(kContext)
  const auto* const begin = static_cast<const std::byte*>(from);
  RemoteWrites().push_back({CurrentContext(), to, {begin, begin + bytes}});
  const bool is_ordered = NumberSetting("WRITES_ORDERING", 100) != 0;
  return is_ordered ? FinishRemoteWrites() : CUDA_SUCCESS;
}

CUresult cuFlushGPUDirectRDMAWrites(CUflushGPUDirectRDMAWritesTarget,
                                    CUflushGPUDirectRDMAWritesScope) {
  GPU_DOUBLE_CALL(kContext)
  return FinishRemoteWrites();
}

}  // extern "C"
}  // namespace weightmesh::gpu_double
