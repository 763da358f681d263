// Functions that only UCX calls (1.22, cuda_copy). No code of weightmesh does.
#include <dlfcn.h>

#include <chrono>
#include <cstring>
#include <thread>

#include "tests/gpu_double/calls.h"
#include "tests/gpu_double/contexts.h"
#include "tests/gpu_double/memory/address_space.h"
#include "tests/gpu_double/memory/gpu_memory.h"
#include "tests/gpu_double/report.h"
#include "tests/gpu_double/streams.h"

struct CUevent_st {
  weightmesh::gpu_double::StreamPoint point;
  int queries = 0;  // since it was recorded
};

namespace weightmesh::gpu_double {
namespace {

constexpr int kQueriesMax = 3;  // then the work runs, as if the GPU had had the time

// Waits for all that the default stream waits for, then copies.
CUresult CopyNow(CUdeviceptr to, CUdeviceptr from, size_t bytes) {
  const CUcontext context = CurrentContext();
  const CUresult queued = Queue(nullptr, {"copy", [=] { return Copy(context, to, from, bytes); }});
  if (queued != CUDA_SUCCESS) return queued;
  const CUstream stream = FindStream(nullptr);
  return Wait({stream, stream->queued});
}

}  // namespace

extern "C" {

CUresult cuCtxGetCurrent(CUcontext* context) {
  GPU_DOUBLE_CALL(kInit)
  *context = CurrentContext();
  return CUDA_SUCCESS;
}

// UCX also tries this when it starts, and accepts the error.
CUresult cuCtxSetFlags(unsigned) {
  GPU_DOUBLE_CALL(kInit)
  return CurrentContext() == nullptr ? CUDA_ERROR_INVALID_CONTEXT : CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* active) {
  GPU_DOUBLE_CALL(kInit)
  *flags = 0;
  *active = PrimaryContext(VisibleGpus()[device])->retained > 0 ? 1 : 0;
  return CUDA_SUCCESS;
}

#undef cuDeviceGetUuid
CUresult cuDeviceGetUuid(CUuuid* uuid, CUdevice device) { return cuDeviceGetUuid_v2(uuid, device); }

CUresult cuDeviceTotalMem(size_t* bytes, CUdevice) {
  GPU_DOUBLE_CALL(kInit)
  *bytes = GpuMemoryBytes();
  return CUDA_SUCCESS;
}

// The newest version of a function.
CUresult cuGetProcAddress_v2(const char* symbol, void** function, int, cuuint64_t,
                             CUdriverProcAddressQueryResult* result) {
  GPU_DOUBLE_CALL(kNothing)
  Dl_info self = {};
  ::dladdr(reinterpret_cast<void*>(&DriverLock), &self);
  void* const library = ::dlopen(self.dli_fname, RTLD_NOW | RTLD_NOLOAD);
  *function = nullptr;
  for (const char* const version : {"_v3", "_v2", ""}) {
    if (*function == nullptr) *function = ::dlsym(library, (std::string(symbol) + version).c_str());
  }
  ::dlclose(library);
  const bool found = *function != nullptr;
  if (result != nullptr) {
    *result = found ? CU_GET_PROC_ADDRESS_SUCCESS : CU_GET_PROC_ADDRESS_SYMBOL_NOT_FOUND;
  }
  return found ? CUDA_SUCCESS : CUDA_ERROR_NOT_FOUND;
}

CUresult cuMemGetAddressRange(CUdeviceptr* begin, size_t* bytes, CUdeviceptr address) {
  GPU_DOUBLE_CALL(kInit)
  const Range* const range = FindRange(address);
  if (range == nullptr) return CUDA_ERROR_NOT_FOUND;
  if (begin != nullptr) *begin = range->begin;
  if (bytes != nullptr) *bytes = range->bytes;
  return CUDA_SUCCESS;
}

CUresult cuMemRetainAllocationHandle(CUmemGenericAllocationHandle* handle, void* address) {
  GPU_DOUBLE_CALL(kInit)
  const Range* const range = FindRange(reinterpret_cast<uintptr_t>(address));
  if (range == nullptr || range->kind != RangeKind::kMapped) return CUDA_ERROR_INVALID_VALUE;
  CUmemAllocationProp wanted = {};
  wanted.type = CU_MEM_ALLOCATION_TYPE_PINNED;
  wanted.location = {CU_MEM_LOCATION_TYPE_DEVICE, DeviceOf(range->memory->gpu())};
  wanted.requestedHandleTypes = CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;
  *handle = AddHandle({range->memory, wanted});
  return CUDA_SUCCESS;
}

CUresult cuMemGetAllocationPropertiesFromHandle(CUmemAllocationProp* properties,
                                                CUmemGenericAllocationHandle handle) {
  GPU_DOUBLE_CALL(kInit)
  const Handle* const found = FindHandle(handle);
  if (found == nullptr) return Misuse(CUDA_ERROR_INVALID_VALUE, "unknown handle");
  *properties = found->wanted;
  return CUDA_SUCCESS;
}

CUresult cuMemcpyHtoD(CUdeviceptr to, const void* from, size_t bytes) {
  GPU_DOUBLE_CALL(kContext)
  return CopyNow(to, reinterpret_cast<CUdeviceptr>(from), bytes);
}

CUresult cuMemcpyDtoDAsync(CUdeviceptr to, CUdeviceptr from, size_t bytes, CUstream stream) {
  return cuMemcpyAsync(to, from, bytes, stream);
}

CUresult cuEventCreate(CUevent* event, unsigned) {
  GPU_DOUBLE_CALL(kContext)
  *event = new CUevent_st;
  CountCreated("events (cuEventDestroy is missing)");
  return CUDA_SUCCESS;
}

CUresult cuEventDestroy(CUevent event) {
  GPU_DOUBLE_CALL(kInit)
  delete event;
  CountDestroyed("events (cuEventDestroy is missing)");
  return CUDA_SUCCESS;
}

CUresult cuEventRecord(CUevent event, CUstream handle) {
  GPU_DOUBLE_CALL(kContext)
  const CUstream stream = FindStream(handle);
  if (stream == nullptr) return CUDA_ERROR_INVALID_HANDLE;
  *event = {{stream, stream->queued}, 0};
  return CUDA_SUCCESS;
}

CUresult cuEventQuery(CUevent event) {
  GPU_DOUBLE_CALL(kInit)
  const StreamPoint& point = event->point;
  if (point.stream == nullptr || point.stream->done >= point.work) return CUDA_SUCCESS;
  return ++event->queries < kQueriesMax ? CUDA_ERROR_NOT_READY : Wait(point);
}

// The callback must come while the program sleeps. So a thread of its own plays the GPU.
CUresult cuStreamAddCallback(CUstream handle, CUstreamCallback callback, void* data, unsigned) {
  GPU_DOUBLE_CALL(kContext)
  const CUstream stream = FindStream(handle);
  if (stream == nullptr) return CUDA_ERROR_INVALID_HANDLE;
  std::thread([=, point = StreamPoint{stream, stream->queued}] {
    std::this_thread::sleep_for(std::chrono::microseconds(200));
    CUresult result;
    {
      const std::lock_guard<std::recursive_mutex> lock(DriverLock());
      result = Wait(point);
    }
    callback(stream, result, data);
  }).detach();
  return CUDA_SUCCESS;
}

}  // extern "C"
}  // namespace weightmesh::gpu_double
