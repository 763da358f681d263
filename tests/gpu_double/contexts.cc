// Devices and contexts: the functions that find GPUs, and make one current in a thread.
#include "tests/gpu_double/contexts.h"

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <mutex>
#include <sstream>
#include <string>

#include "tests/gpu_double/calls.h"
#include "tests/gpu_double/report.h"

namespace weightmesh::gpu_double {
namespace {

// No object with a destructor: the program's own globals may use the driver when they are
// destroyed.
struct ContextStack {
  CUcontext contexts[16];
  size_t depth;
};
thread_local ContextStack stack = {};

std::vector<int> ReadVisibleGpus() {
  const int count = static_cast<int>(std::min<int64_t>(NumberSetting("DEVICES", 1), kGpusMax));
  std::vector<int> visible;
  const char* const chosen = std::getenv("CUDA_VISIBLE_DEVICES");
  if (chosen == nullptr) {
    for (int gpu = 0; gpu < count; ++gpu) visible.push_back(gpu);
    return visible;
  }
  std::istringstream numbers(chosen);
  for (std::string number; std::getline(numbers, number, ',');) {
    const int gpu = std::atoi(number.c_str());
    if (gpu < 0 || gpu >= count) break;  // the driver, too, ignores what follows a wrong number
    visible.push_back(gpu);
  }
  return visible;
}

bool IsDevice(CUdevice device) {
  return device >= 0 && device < static_cast<int>(VisibleGpus().size());
}

// The object lives on after cuCtxDestroy, so that a later use is seen.
CUcontext NewContext() {
  static std::mutex mutex;
  static auto* const contexts = new std::deque<CUctx_st>();
  const std::lock_guard<std::mutex> lock(mutex);
  return &contexts->emplace_back();
}

int Attribute(CUdevice_attribute attribute, int gpu) {
  const int capability = static_cast<int>(NumberSetting("CAPABILITY", 90));
  switch (attribute) {
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR:
      return capability / 10;
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR:
      return capability % 10;
    case CU_DEVICE_ATTRIBUTE_PCI_BUS_ID:
      return 0x3b + gpu;
    case CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT:
      return 4;
    case CU_DEVICE_ATTRIBUTE_UNIFIED_ADDRESSING:
    case CU_DEVICE_ATTRIBUTE_CAN_MAP_HOST_MEMORY:
    case CU_DEVICE_ATTRIBUTE_CAN_USE_HOST_POINTER_FOR_REGISTERED_MEM:
    case CU_DEVICE_ATTRIBUTE_HOST_REGISTER_SUPPORTED:
      return 1;
    case CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR_SUPPORTED:
      return static_cast<int>(NumberSetting("VMM", 1));
    case CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WITH_CUDA_VMM_SUPPORTED:
      return static_cast<int>(NumberSetting("GPUDIRECT", 1));
    case CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING:
      return static_cast<int>(NumberSetting("WRITES_ORDERING", 100));
    case CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_FLUSH_WRITES_OPTIONS:
      return CU_FLUSH_GPU_DIRECT_RDMA_WRITES_OPTION_HOST;
    default:
      return 0;  // no dma-buf, no managed memory, no fabric handles
  }
}

struct ErrorText {
  CUresult error;
  const char* name;
  const char* text;
};
constexpr ErrorText kErrors[] = {
    {CUDA_SUCCESS, "CUDA_SUCCESS", "no error"},
    {CUDA_ERROR_INVALID_VALUE, "CUDA_ERROR_INVALID_VALUE", "invalid argument"},
    {CUDA_ERROR_OUT_OF_MEMORY, "CUDA_ERROR_OUT_OF_MEMORY", "out of memory"},
    {CUDA_ERROR_NOT_INITIALIZED, "CUDA_ERROR_NOT_INITIALIZED", "initialization error"},
    {CUDA_ERROR_DEINITIALIZED, "CUDA_ERROR_DEINITIALIZED", "driver shutting down"},
    {CUDA_ERROR_NO_DEVICE, "CUDA_ERROR_NO_DEVICE", "no CUDA-capable device is detected"},
    {CUDA_ERROR_INVALID_IMAGE, "CUDA_ERROR_INVALID_IMAGE", "device kernel image is invalid"},
    {CUDA_ERROR_INVALID_CONTEXT, "CUDA_ERROR_INVALID_CONTEXT", "invalid device context"},
    {CUDA_ERROR_CONTEXT_IS_DESTROYED, "CUDA_ERROR_CONTEXT_IS_DESTROYED", "context is destroyed"},
    {CUDA_ERROR_ECC_UNCORRECTABLE, "CUDA_ERROR_ECC_UNCORRECTABLE",
     "uncorrectable ECC error encountered"},
    {CUDA_ERROR_NO_BINARY_FOR_GPU, "CUDA_ERROR_NO_BINARY_FOR_GPU",
     "no kernel image is available for execution on the device"},
    {CUDA_ERROR_ILLEGAL_ADDRESS, "CUDA_ERROR_ILLEGAL_ADDRESS",
     "an illegal memory access was encountered"},
    {CUDA_ERROR_LAUNCH_FAILED, "CUDA_ERROR_LAUNCH_FAILED", "unspecified launch failure"},
};

}  // namespace

const std::vector<int>& VisibleGpus() {
  static const auto* const visible = new std::vector<int>(ReadVisibleGpus());
  return *visible;
}

CUdevice DeviceOf(int gpu) {
  const auto found = std::find(VisibleGpus().begin(), VisibleGpus().end(), gpu);
  return found == VisibleGpus().end() ? -2 : static_cast<CUdevice>(found - VisibleGpus().begin());
}

CUcontext CurrentContext() { return stack.depth == 0 ? nullptr : stack.contexts[stack.depth - 1]; }

CUresult CheckCurrentContext() {
  const CUcontext context = CurrentContext();
  if (context == nullptr) {
    return Misuse(CUDA_ERROR_INVALID_CONTEXT, "this thread has no current context");
  }
  if (context->retained == 0) {
    return Misuse(CUDA_ERROR_CONTEXT_IS_DESTROYED, "the current context was released");
  }
  return context->error;
}

CUcontext PrimaryContext(int gpu) {
  static auto* const contexts = new CUctx_st[kGpusMax];
  contexts[gpu].gpu = gpu;
  return &contexts[gpu];
}

void Break(CUcontext context, CUresult error) {
  context->error = error;
  ExcuseLeaks();
}

extern "C" {

CUresult cuInit(unsigned) {
  GPU_DOUBLE_CALL(kNothing)
  if (VisibleGpus().empty()) return CUDA_ERROR_NO_DEVICE;
  SetInitialized();
  return CUDA_SUCCESS;
}

CUresult cuDriverGetVersion(int* version) {
  GPU_DOUBLE_CALL(kNothing)
  *version = static_cast<int>(NumberSetting("DRIVER", CUDA_VERSION));
  return CUDA_SUCCESS;
}

CUresult cuGetErrorName(CUresult error, const char** name) {
  for (const auto& known : kErrors) {
    if (known.error == error) return *name = known.name, CUDA_SUCCESS;
  }
  return *name = nullptr, CUDA_ERROR_INVALID_VALUE;
}

CUresult cuGetErrorString(CUresult error, const char** text) {
  for (const auto& known : kErrors) {
    if (known.error == error) return *text = known.text, CUDA_SUCCESS;
  }
  return *text = nullptr, CUDA_ERROR_INVALID_VALUE;
}

CUresult cuDeviceGetCount(int* count) {
  GPU_DOUBLE_CALL(kInit)
  *count = static_cast<int>(VisibleGpus().size());
  return CUDA_SUCCESS;
}

CUresult cuDeviceGet(CUdevice* device, int number) {
  GPU_DOUBLE_CALL(kInit)
  if (!IsDevice(number)) return CUDA_ERROR_INVALID_DEVICE;
  *device = number;
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetName(char* name, int bytes, CUdevice device) {
  GPU_DOUBLE_CALL(kInit)
  if (!IsDevice(device)) return CUDA_ERROR_INVALID_DEVICE;
  std::snprintf(name, static_cast<size_t>(bytes), "test double of a GPU");
  return CUDA_SUCCESS;
}

// Each GPU of the machine has its own, the same in every process.
CUresult cuDeviceGetUuid_v2(CUuuid* uuid, CUdevice device) {
  GPU_DOUBLE_CALL(kInit)
  if (!IsDevice(device)) return CUDA_ERROR_INVALID_DEVICE;
  std::memcpy(uuid->bytes, "weightmesh-gpu-0", sizeof uuid->bytes);
  uuid->bytes[15] = static_cast<char>('0' + VisibleGpus()[device]);
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute attribute, CUdevice device) {
  GPU_DOUBLE_CALL(kInit)
  if (!IsDevice(device)) return CUDA_ERROR_INVALID_DEVICE;
  *value = Attribute(attribute, VisibleGpus()[device]);
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext* context, CUdevice device) {
  GPU_DOUBLE_CALL(kInit)
  if (!IsDevice(device)) return CUDA_ERROR_INVALID_DEVICE;
  static unsigned long long last_id = 0;
  *context = PrimaryContext(VisibleGpus()[device]);
  if ((*context)->retained++ == 0) (*context)->id = ++last_id;
  CountCreated("primary contexts retained");
  return (*context)->error;
}

CUresult cuDevicePrimaryCtxRelease(CUdevice device) {
  GPU_DOUBLE_CALL(kInit)
  if (!IsDevice(device)) return CUDA_ERROR_INVALID_DEVICE;
  const CUcontext context = PrimaryContext(VisibleGpus()[device]);
  if (context->retained == 0) {
    return Misuse(CUDA_ERROR_INVALID_CONTEXT, "the context is not retained");
  }
  --context->retained;
  CountDestroyed("primary contexts retained");
  return CUDA_SUCCESS;
}

// Destroys the context and all that is in it, also for those who still use it.
CUresult cuDevicePrimaryCtxReset(CUdevice device) {
  GPU_DOUBLE_CALL(kInit)
  if (!IsDevice(device)) return CUDA_ERROR_INVALID_DEVICE;
  PrimaryContext(VisibleGpus()[device])->retained = 0;
  ExcuseLeaks();
  return CUDA_SUCCESS;
}

// A trainer can have a context of its own.
CUresult cuCtxCreate_v2(CUcontext* context, unsigned, CUdevice device) {
  GPU_DOUBLE_CALL(kInit)
  if (!IsDevice(device)) return CUDA_ERROR_INVALID_DEVICE;
  *context = NewContext();
  (*context)->gpu = VisibleGpus()[device];
  (*context)->retained = 1;
  CountCreated("contexts (cuCtxDestroy is missing)");
  return cuCtxPushCurrent(*context);
}

CUresult cuCtxDestroy(CUcontext context) {
  GPU_DOUBLE_CALL(kInit)
  context->retained = 0;
  if (CurrentContext() == context) --stack.depth;
  CountDestroyed("contexts (cuCtxDestroy is missing)");
  return CUDA_SUCCESS;
}

CUresult cuCtxGetDevice(CUdevice* device) {
  GPU_DOUBLE_CALL(kInit)
  if (CurrentContext() == nullptr) return CUDA_ERROR_INVALID_CONTEXT;
  *device = DeviceOf(CurrentContext()->gpu);
  return CUDA_SUCCESS;
}

CUresult cuCtxGetId(CUcontext context, unsigned long long* id) {
  GPU_DOUBLE_CALL(kInit)
  if (context == nullptr) context = CurrentContext();
  if (context == nullptr) return CUDA_ERROR_INVALID_CONTEXT;
  if (context->retained == 0) return CUDA_ERROR_CONTEXT_IS_DESTROYED;
  *id = context->id;
  return CUDA_SUCCESS;
}

CUresult cuCtxPushCurrent(CUcontext context) {
  GPU_DOUBLE_CALL(kInit)
  if (context == nullptr) return CUDA_ERROR_INVALID_CONTEXT;
  if (stack.depth == std::size(stack.contexts)) {
    return Misuse(CUDA_ERROR_INVALID_CONTEXT, "16 contexts are pushed; is a pop missing?");
  }
  stack.contexts[stack.depth++] = context;
  return CUDA_SUCCESS;
}

CUresult cuCtxPopCurrent(CUcontext* context) {
  GPU_DOUBLE_CALL(kInit)
  if (stack.depth == 0) {
    return Misuse(CUDA_ERROR_INVALID_CONTEXT, "this thread has no current context");
  }
  --stack.depth;
  if (context != nullptr) *context = stack.contexts[stack.depth];
  return CUDA_SUCCESS;
}

}  // extern "C"
}  // namespace weightmesh::gpu_double
