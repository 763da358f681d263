// What CUDA says about an address.
#include <cstring>

#include "tests/gpu_double/calls.h"
#include "tests/gpu_double/contexts.h"
#include "tests/gpu_double/memory/address_space.h"
#include "tests/gpu_double/report.h"

namespace weightmesh::gpu_double {
namespace {

template <typename T>
CUresult Answer(void* to, T value) {
  std::memcpy(to, &value, sizeof value);
  return CUDA_SUCCESS;
}

// `range` holds `address`. Without one the answer is that of an empty range, which is zero for most
// attributes.
CUresult AnswerFor(CUpointer_attribute attribute, CUdeviceptr address, const Range* found,
                   void* value) {
  static const Range* const none = new Range;
  const Range& range = found == nullptr ? *none : *found;
  const bool on_gpu = range.memory != nullptr;
  const bool on_host = found != nullptr && !on_gpu;
  const int gpu = on_gpu                     ? range.memory->gpu()
                  : range.context != nullptr ? range.context->gpu
                                             : VisibleGpus()[0];
  switch (attribute) {
    case CU_POINTER_ATTRIBUTE_CONTEXT:
      return Answer(value, range.context);
    case CU_POINTER_ATTRIBUTE_MEMORY_TYPE:
      return Answer<unsigned>(value, on_gpu    ? CU_MEMORYTYPE_DEVICE
                                     : on_host ? CU_MEMORYTYPE_HOST
                                               : 0);
    case CU_POINTER_ATTRIBUTE_DEVICE_POINTER:
      if (range.kind == RangeKind::kAllocated && range.context != CurrentContext()) {
        return CUDA_ERROR_INVALID_VALUE;
      }
      return Answer(value, found == nullptr ? 0 : address);
    case CU_POINTER_ATTRIBUTE_HOST_POINTER:
      return Answer(value, on_host ? address : 0);
    case CU_POINTER_ATTRIBUTE_BUFFER_ID:
      return Answer(value, range.id);
    case CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL:
      return Answer(value, found == nullptr ? -2 : DeviceOf(gpu));
    case CU_POINTER_ATTRIBUTE_RANGE_START_ADDR:
      return Answer<CUdeviceptr>(value, range.begin);
    case CU_POINTER_ATTRIBUTE_RANGE_SIZE:
      return Answer(value, range.bytes);
    case CU_POINTER_ATTRIBUTE_MAPPED:
      return Answer<bool>(value, found != nullptr);
    case CU_POINTER_ATTRIBUTE_ALLOWED_HANDLE_TYPES:
      return Answer<uint64_t>(value, on_gpu && range.kind == RangeKind::kMapped
                                         ? CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR
                                         : 0);
    case CU_POINTER_ATTRIBUTE_IS_GPU_DIRECT_RDMA_CAPABLE:
      return Answer<bool>(value, on_gpu);
    case CU_POINTER_ATTRIBUTE_IS_MANAGED:
      return Answer<unsigned>(value, range.kind == RangeKind::kManaged ? 1 : 0);
    case CU_POINTER_ATTRIBUTE_IS_LEGACY_CUDA_IPC_CAPABLE:
      return Answer(value, false);
    case CU_POINTER_ATTRIBUTE_MEMPOOL_HANDLE:
      return Answer(value, CUmemoryPool{});
    default:
      return Misuse(CUDA_ERROR_INVALID_VALUE,
                    "the double does not know attribute " + std::to_string(attribute));
  }
}

}  // namespace

extern "C" {

CUresult cuPointerGetAttribute(void* value, CUpointer_attribute attribute, CUdeviceptr address) {
  GPU_DOUBLE_CALL(kInit)
  const Range* const range = FindRange(address);
  if (range == nullptr) return CUDA_ERROR_INVALID_VALUE;  // as for any other host memory
  return AnswerFor(attribute, address, range, value);
}

// An address that CUDA does not know is no error here.
CUresult cuPointerGetAttributes(unsigned count, CUpointer_attribute* attributes, void** values,
                                CUdeviceptr address) {
  GPU_DOUBLE_CALL(kInit)
  for (unsigned i = 0; i < count; ++i) {
    const CUresult error = AnswerFor(attributes[i], address, FindRange(address), values[i]);
    if (error != CUDA_SUCCESS) return error;
  }
  return CUDA_SUCCESS;
}

}  // extern "C"
}  // namespace weightmesh::gpu_double
