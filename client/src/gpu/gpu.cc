// Opens the GPU and loads the kernels.
#include "client/src/gpu/gpu.h"

#include <iterator>
#include <utility>

#include "cuda/current_context.h"
#include "cuda/kernel_image.h"

namespace weightmesh::client {
namespace {

// What a user can do about a failure of the GPU.
std::string Remedy(CUresult error) {
  switch (error) {
    case CUDA_ERROR_DEINITIALIZED:
    case CUDA_ERROR_INVALID_CONTEXT:
    case CUDA_ERROR_CONTEXT_IS_DESTROYED:
      return "the trainer has reset the GPU or is about to exit: detach the handle before that";
    case CUDA_ERROR_ECC_UNCORRECTABLE:
    case CUDA_ERROR_HARDWARE_STACK_ERROR:
      return "the GPU is faulty: nvidia-smi -q and the kernel's log say more";
    case CUDA_ERROR_OUT_OF_MEMORY:
      return "free some of the GPU's memory";
    case CUDA_ERROR_STREAM_CAPTURE_IMPLICIT:
      return "a stream that takes turns with the default stream is being captured into a CUDA "
             "graph: set weights.stream, or capture on a stream with the flag "
             "cudaStreamNonBlocking";
    default:
      return "an earlier kernel of the trainer may be the cause: CUDA_LAUNCH_BLOCKING=1 shows it";
  }
}

// What the driver knows about an address.
struct Place {
  unsigned int type = 0;  // CUmemorytype, or 0 for memory that the driver does not know
  // Managed memory moves between host and GPU, and `type` says where it is now. Kernels can always
  // use it.
  unsigned int is_managed = 0;
  CUdevice device = -1;
  CUcontext context = nullptr;  // null for memory that processes can share, which belongs to none
};

// Finds the GPU whose memory holds `address`. The message of a failure ends the sentence "The
// weights ...".
Status FindPlace(const CudaDriver& driver, const void* address, Place* place) {
  CUpointer_attribute wanted[] = {CU_POINTER_ATTRIBUTE_MEMORY_TYPE, CU_POINTER_ATTRIBUTE_IS_MANAGED,
                                  CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL,
                                  CU_POINTER_ATTRIBUTE_CONTEXT};
  void* found[] = {&place->type, &place->is_managed, &place->device, &place->context};
  const CUresult result = driver.PointerGetAttributes(std::size(wanted), wanted, found,
                                                      reinterpret_cast<CUdeviceptr>(address));
  if (result == CUDA_SUCCESS && (place->type == CU_MEMORYTYPE_DEVICE || place->is_managed != 0)) {
    return {};
  }
  if (result == CUDA_ERROR_NOT_INITIALIZED) {
    return Invalid(
        "cannot be looked up, because this process is a fork of one that uses the GPU: start it by "
        "spawn, not by fork");
  }
  // These two errors, too, mean memory that the driver does not know.
  if (result != CUDA_SUCCESS && result != CUDA_ERROR_INVALID_VALUE &&
      result != CUDA_ERROR_INVALID_CONTEXT) {
    return GpuFailed("cannot be looked up: " + driver.Describe(result) + "; " + Remedy(result));
  }
  return Invalid(
      "are not in the memory of a GPU, and options.memory is WEIGHTMESH_CUDA: pass device "
      "pointers, or set options.memory to WEIGHTMESH_HOST");
}

// "12.8" for 12080.
std::string CudaRelease(int version) {
  return std::to_string(version / 1000) + "." + std::to_string(version % 1000 / 10);
}

}  // namespace

Status Gpu::Open(const void* address, std::unique_ptr<Gpu>* opened) {
  std::string problem;
  const CudaDriver* const driver = OpenCudaDriver(&problem);
  if (driver == nullptr) return Refused("options.memory is WEIGHTMESH_CUDA, and " + problem);
  Place place;
  if (Status status = FindPlace(*driver, address, &place); !status.ok()) {
    status.message = "the weights " + status.message;
    return status;
  }
  std::unique_ptr<Gpu> gpu(new Gpu(driver, place.device));
  const CUresult result = driver->DevicePrimaryCtxRetain(&gpu->context_, place.device);
  if (result != CUDA_SUCCESS) {
    gpu->context_ = nullptr;
    return Refused("the GPU of the weights cannot be used: " + driver->Describe(result));
  }
  if (driver->CtxGetId != nullptr) (void)driver->CtxGetId(gpu->context_, &gpu->context_id_);
  if (Status status = gpu->LoadKernels(); !status.ok()) return status;
  *opened = std::move(gpu);
  return {};
}

Gpu::~Gpu() {
  if (context_ == nullptr) return;
  {
    const Current current(*this);
    if (current.error() != CUDA_SUCCESS) return;
    if (module_ != nullptr) driver_->ModuleUnload(module_);
  }
  driver_->DevicePrimaryCtxRelease(device_);
}

CUresult Gpu::CheckContext() const {
  if (context_id_ == 0) return CUDA_SUCCESS;
  unsigned long long id = 0;
  const CUresult result = driver_->CtxGetId(context_, &id);
  return result == CUDA_SUCCESS && id != context_id_ ? CUDA_ERROR_CONTEXT_IS_DESTROYED : result;
}

Gpu::Current::Current(const Gpu& gpu) : driver_(*gpu.driver_), error_(gpu.CheckContext()) {
  if (error_ == CUDA_SUCCESS) error_ = driver_.CtxPushCurrent(gpu.context_);
  if (error_ == CUDA_SUCCESS) driver_.SwapCaptureMode(&mode_);
}

Gpu::Current::~Current() {
  if (error_ != CUDA_SUCCESS) return;
  driver_.SwapCaptureMode(&mode_);
  driver_.CtxPopCurrent(nullptr);
}

Status Gpu::LoadKernels() {
  const Current current(*this);
  CUresult result = driver_->ModuleLoadData(&module_, weightmesh_kernel_image);
  const std::pair<const char*, CUfunction*> functions[] = {
      {"weightmesh_publish_fp32", &kernels_.publish_fp32},
      {"weightmesh_publish_bf16", &kernels_.publish_bf16},
      {"weightmesh_publish_int8", &kernels_.publish_int8},
      {"weightmesh_mix_fp32", &kernels_.mix_fp32},
      {"weightmesh_mix_bf16", &kernels_.mix_bf16},
      {"weightmesh_mix_int8", &kernels_.mix_int8},
      {"weightmesh_find_non_finite", &kernels_.find_non_finite},
      {"weightmesh_stream_measure", &kernels_.stream_measure},
      {"weightmesh_stream_check", &kernels_.stream_check},
      {"weightmesh_stream_encode", &kernels_.stream_encode},
      {"weightmesh_stream_verify", &kernels_.stream_verify},
      {"weightmesh_stream_apply", &kernels_.stream_apply},
      {"weightmesh_stream_sample", &kernels_.stream_sample},
      {"weightmesh_apply_steps", &kernels_.apply_steps},
      {"weightmesh_encode_updates", &kernels_.encode_updates},
  };
  if (result != CUDA_SUCCESS) module_ = nullptr;
  for (const auto& [name, function] : functions) {
    if (result == CUDA_SUCCESS) result = driver_->ModuleGetFunction(function, module_, name);
  }
  if (result == CUDA_SUCCESS) return {};
  char name[256] = "the GPU";
  (void)driver_->DeviceGetName(name, sizeof name, device_);
  int driver_version = 0;
  (void)driver_->DriverGetVersion(&driver_version);
  return Refused(
      "libweightmesh has no kernels that " + std::string(name) + " with this driver runs (" +
      driver_->Describe(result) + "). The kernels are from CUDA " + CudaRelease(CUDA_VERSION) +
      ", and the driver is for CUDA " + CudaRelease(driver_version) +
      ": update the driver (CUDA 12 needs 525, CUDA 13 needs 580), or build libweightmesh "
      "with a Toolkit for this driver and GPU (WEIGHTMESH_NVCC, WEIGHTMESH_CUDA_ARCHITECTURES)");
}

std::string Gpu::uuid() const {
  CUuuid uuid = {};
  (void)driver_->DeviceGetUuid(&uuid, device_);
  return std::string(uuid.bytes, sizeof uuid.bytes);
}

Status Gpu::CheckAddress(const void* address) const {
  Place place;
  if (Status status = FindPlace(*driver_, address, &place); !status.ok()) {
    status.message = " points to values that " + status.message;
    return status;
  }
  if (place.device != device_) {
    return Invalid(
        " is on another GPU than the tensors before it: weightmesh mixes a model that is on one "
        "GPU");
  }
  if (place.context == nullptr || place.context == context_) return {};
  const Current current(*this);
  CUdeviceptr reached = 0;
  if (driver_->PointerGetAttribute(&reached, CU_POINTER_ATTRIBUTE_DEVICE_POINTER,
                                   reinterpret_cast<CUdeviceptr>(address)) == CUDA_SUCCESS) {
    return {};
  }
  return Invalid(
      " was allocated in a CUDA context of its own, and weightmesh works in the GPU's primary "
      "context, as CUDA's runtime and PyTorch do: use cuDevicePrimaryCtxRetain instead of "
      "cuCtxCreate (in PyCUDA: pycuda.autoprimaryctx)");
}

Status Gpu::CheckStream(CUstream stream) const {
  const Current current(*this);
  if (current.error() != CUDA_SUCCESS) return Check(current.error(), "looking at weights.stream");
  CUstreamCaptureStatus capture = CU_STREAM_CAPTURE_STATUS_NONE;
  CUresult result = driver_->StreamIsCapturing(stream, &capture);
  // Implicit: another stream captures, and it takes turns with this one.
  if (result == CUDA_ERROR_STREAM_CAPTURE_IMPLICIT || capture != CU_STREAM_CAPTURE_STATUS_NONE) {
    return Invalid(
        "weights.stream is being captured into a CUDA graph, and an exchange cannot be replayed: "
        "call weightmesh outside of the capture");
  }
  // A stream may have a context of its own and be of this GPU, as those of green contexts are.
  CUcontext context = context_;
  CUdevice device = device_;
  if (result == CUDA_SUCCESS) result = driver_->StreamGetCtx(stream, &context);
  if (result == CUDA_SUCCESS && context != context_) {
    const CurrentContext of_stream(*driver_, context);
    result = driver_->CtxGetDevice(&device);
  }
  if (device != device_) {
    return Invalid(
        "weights.stream is a stream of another GPU than that of the weights: pass the one on "
        "which the trainer changes them");
  }
  return Check(result, "looking at weights.stream");
}

Status Gpu::Check(CUresult result, const char* what) const {
  if (result == CUDA_SUCCESS) return {};
  return GpuFailed(std::string(what) + " on the GPU failed: " + driver_->Describe(result) + "; " +
                   Remedy(result) + ". The replica takes no part in the run any more");
}

}  // namespace weightmesh::client
