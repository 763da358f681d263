// CUDA's stream and event functions for the mock NCCL, which lets PyTorch's NCCL backend run
// without GPUs. In the mock CUDA runtime (cuda_runtime.cc), all work ends before its call returns.
// Collectives, however, run later on a background thread. This library is preloaded first, and
// overrides those functions of the runtime that must wait for a collective.
#include <cuda_runtime_api.h>
#include <dlfcn.h>

#include <string>

#include "tests/gpu_double/nccl/nccl_queue.h"

namespace {

auto& Collectives() { return weightmesh::gpu_double::nccl::CollectiveQueue::Get(); }

cudaError_t Query(const void* handle) {
  return Collectives().IsComplete(handle) ? cudaSuccess : cudaErrorNotReady;
}

}  // namespace

// Finds the overridden function of this name in the mock runtime.
#define REPLACED(name) reinterpret_cast<decltype(&(name))>(::dlsym(RTLD_NEXT, #name))

extern "C" {

// Waits for the stream's collectives. Only the mock has this function:
// tests/python/torch_on_double.py calls it before each operator.
void ncclDoubleSynchronize(cudaStream_t stream) { Collectives().Synchronize(stream); }

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  *event = reinterpret_cast<cudaEvent_t>(new char);  // An event needs only a unique address.
  return cudaSuccess;
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  Collectives().Forget(event);
  delete reinterpret_cast<char*>(event);
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  Collectives().RecordEvent(event, stream);
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  Collectives().RecordEvent(event, stream);
  return cudaSuccess;
}

cudaError_t cudaEventQuery(cudaEvent_t event) { return Query(event); }

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  Collectives().Synchronize(event);
  return cudaSuccess;
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  Collectives().WaitEvent(stream, event);
  return cudaSuccess;
}

cudaError_t cudaStreamQuery(cudaStream_t stream) { return Query(stream); }

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  Collectives().Synchronize(stream);
  return REPLACED(cudaStreamSynchronize)(stream);
}

cudaError_t cudaStreamDestroy(cudaStream_t stream) {
  Collectives().Forget(stream);
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
  Collectives().SynchronizeAll();
  return REPLACED(cudaDeviceSynchronize)();
}

cudaError_t cudaFree(void* memory) {
  Collectives().SynchronizeAll();
  return REPLACED(cudaFree)(memory);
}

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t bytes, cudaMemcpyKind kind,
                            cudaStream_t stream) {
  Collectives().Synchronize(stream);
  return REPLACED(cudaMemcpyAsync)(to, from, bytes, kind, stream);
}

cudaError_t cudaMemsetAsync(void* to, int value, size_t bytes, cudaStream_t stream) {
  const std::string filled(bytes, static_cast<char>(value));
  return cudaMemcpyAsync(to, filled.data(), bytes, cudaMemcpyHostToDevice, stream);
}

}  // extern "C"
