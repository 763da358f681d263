// A mock of the CUDA runtime, so that tests can use PyTorch's CUDA tensors without a GPU. It has
// the calls that PyTorch needs for memory, copies, streams and events, and forwards them to the
// mock driver in this folder. Load it with LD_PRELOAD. It launches no kernels:
// tests/python/torch_on_double.py computes PyTorch's operators instead.
#include <cuda.h>
#include <cuda_runtime_api.h>

#include <array>
#include <mutex>

#include "tests/gpu_double/counts.h"

namespace {

thread_local int current_device = 0;

// Runs a driver call in the current device's primary context. Unlike the real runtime, it leaves no
// context current afterwards, so tests notice if a library relies on that.
template <typename Call>
cudaError_t InContext(Call call) {
  static std::array<CUcontext, 8> contexts;
  static std::array<std::once_flag, 8> retained;
  CUcontext& context = contexts[current_device];
  std::call_once(retained[current_device], [&] {
    if (cuInit(0) == CUDA_SUCCESS) cuDevicePrimaryCtxRetain(&context, current_device);
  });
  if (cuCtxPushCurrent(context) != CUDA_SUCCESS) return cudaErrorNoDevice;
  const CUresult result = call();
  cuCtxPopCurrent(nullptr);
  return static_cast<cudaError_t>(result);  // the usual errors have the same numbers
}

CUdeviceptr Address(const void* pointer) { return reinterpret_cast<CUdeviceptr>(pointer); }

// Stores a result in an output parameter, and reports success.
template <typename Value, typename Given>
cudaError_t Answer(Value* to, Given value) {
  *to = static_cast<Value>(value);
  return cudaSuccess;
}

}  // namespace

#define DRIVER(call) return InContext([&] { return call; })

// NOLINTBEGIN(readability-*): the names are CUDA's.
extern "C" {

cudaError_t cudaGetDeviceCount(int* count) {
  *count = 0;
  return cuInit(0) == CUDA_SUCCESS && cuDeviceGetCount(count) == CUDA_SUCCESS ? cudaSuccess
                                                                              : cudaErrorNoDevice;
}
cudaError_t cudaGetDevice(int* device) { return Answer(device, current_device); }
cudaError_t cudaSetDevice(int device) {
  int count = 0;
  cudaGetDeviceCount(&count);
  if (device < 0 || device >= count) return cudaErrorInvalidDevice;
  current_device = device;
  DRIVER(CUDA_SUCCESS);
}
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  *properties = {};
  cuDeviceGetName(properties->name, sizeof properties->name, device);
  cuDeviceTotalMem(&properties->totalGlobalMem, device);
  cuDeviceGetAttribute(&properties->major, CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR, device);
  cuDeviceGetAttribute(&properties->minor, CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR, device);
  properties->warpSize = 32;
  properties->multiProcessorCount = 1;
  return cudaSuccess;
}
cudaError_t cudaDriverGetVersion(int* version) {
  return static_cast<cudaError_t>(cuDriverGetVersion(version));
}
cudaError_t cudaGetLastError() { return cudaSuccess; }
cudaError_t cudaPeekAtLastError() { return cudaSuccess; }
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) { return Answer(can, 0); }

cudaError_t cudaMalloc(void** to, size_t bytes) {
  DRIVER(cuMemAlloc(reinterpret_cast<CUdeviceptr*>(to), bytes));
}
cudaError_t cudaFree(void* memory) { DRIVER(cuMemFree(Address(memory))); }
cudaError_t cudaHostAlloc(void** to, size_t bytes, unsigned) {
  DRIVER(cuMemHostAlloc(to, bytes, 0));
}
cudaError_t cudaFreeHost(void* memory) { DRIVER(cuMemFreeHost(memory)); }
cudaError_t cudaMemGetInfo(size_t* free, size_t* total) { DRIVER(cuMemGetInfo(free, total)); }
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* found, const void* memory) {
  *found = {};
  cuPointerGetAttribute(&found->type, CU_POINTER_ATTRIBUTE_MEMORY_TYPE, Address(memory));
  return cudaSuccess;
}

// All work ends before its call returns, so events and waits between streams have nothing to do.
cudaError_t cudaStreamSynchronize(cudaStream_t stream) { DRIVER(cuStreamSynchronize(stream)); }
cudaError_t cudaDeviceSynchronize() { return cudaStreamSynchronize(nullptr); }
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t bytes, cudaMemcpyKind,
                            cudaStream_t stream) {
  const cudaError_t error =
      InContext([&] { return cuMemcpyAsync(Address(to), Address(from), bytes, stream); });
  if (error != cudaSuccess) return error;
  --weightmesh::gpu_double::cuDoubleCounts()->waits;  // the real runtime does not wait here
  return cudaStreamSynchronize(stream);
}
cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned flags, int) {
  DRIVER(cuStreamCreate(stream, flags));
}
cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* most) {
  *least = 0;
  return Answer(most, -1);
}
cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  return Answer(status, 0);
}
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t, cudaStreamCaptureStatus* status,
                                     unsigned long long*, cudaGraph_t*, const cudaGraphNode_t**,
#if CUDART_VERSION >= 13000
                                     const cudaGraphEdgeData**,
#endif
                                     size_t*) {
  return Answer(status, 0);
}
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }
cudaError_t cudaStreamQuery(cudaStream_t) { return cudaSuccess; }
cudaError_t cudaStreamWaitEvent(cudaStream_t, cudaEvent_t, unsigned) { return cudaSuccess; }
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  return Answer(event, reinterpret_cast<cudaEvent_t>(event));
}
cudaError_t cudaEventRecord(cudaEvent_t, cudaStream_t) { return cudaSuccess; }
cudaError_t cudaEventRecordWithFlags(cudaEvent_t, cudaStream_t, unsigned) { return cudaSuccess; }
cudaError_t cudaEventQuery(cudaEvent_t) { return cudaSuccess; }
cudaError_t cudaEventSynchronize(cudaEvent_t) { return cudaSuccess; }
cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t, cudaEvent_t) {
  return Answer(milliseconds, 1);
}
cudaError_t cudaEventDestroy(cudaEvent_t) { return cudaSuccess; }

}  // extern "C"
// NOLINTEND(readability-*)
