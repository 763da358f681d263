// Gpu: a GPU for tests, real or not, through the functions that the product uses.
#pragma once

#include <gtest/gtest.h>

#include <algorithm>
#include <cstdint>
#include <stdexcept>
#include <string>
#include <vector>

#include "cuda/driver.h"
#include "cuda/kernel_image.h"
#include "cuda/kernels/kernel_tables.h"

namespace weightmesh {

// Fails the test if a call of the driver does not return CUDA_SUCCESS.
inline void Check(const CudaDriver& cuda, CUresult error) {
  if (error != CUDA_SUCCESS) ADD_FAILURE() << cuda.Describe(error);
}

// Has the primary context of a GPU current in its thread, and a stream. REQUIRES: a driver.
class Gpu {
 public:
  explicit Gpu(CUdevice device = 0) : cuda_(Open()), device_(device) {
    Check(cuda_, cuda_.DevicePrimaryCtxRetain(&context_, device));
    Check(cuda_, cuda_.CtxPushCurrent(context_));
    Check(cuda_, cuda_.StreamCreate(&stream_, CU_STREAM_NON_BLOCKING));
    Check(cuda_, cuda_.ModuleLoadData(&module_, weightmesh_kernel_image));
  }
  ~Gpu() {
    Check(cuda_, cuda_.ModuleUnload(module_));
    Check(cuda_, cuda_.StreamDestroy(stream_));
    Check(cuda_, cuda_.CtxPopCurrent(nullptr));
    Check(cuda_, cuda_.DevicePrimaryCtxRelease(device_));
  }
  Gpu(const Gpu&) = delete;
  Gpu& operator=(const Gpu&) = delete;

  const CudaDriver& cuda() const { return cuda_; }
  CUstream stream() const { return stream_; }

  // Makes the GPU current on another thread, while the object lives there.
  class Current {
   public:
    explicit Current(const Gpu& gpu) : gpu_(gpu) {
      Check(gpu.cuda_, gpu.cuda_.CtxPushCurrent(gpu.context_));
    }
    ~Current() { Check(gpu_.cuda_, gpu_.cuda_.CtxPopCurrent(nullptr)); }
    Current(const Current&) = delete;
    Current& operator=(const Current&) = delete;

   private:
    const Gpu& gpu_;
  };

  // For a second stream. The caller destroys it.
  CUstream CreateStream(unsigned flags) const {
    CUstream stream = nullptr;
    Check(cuda_, cuda_.StreamCreate(&stream, flags));
    return stream;
  }

  void Wait() const { Check(cuda_, cuda_.StreamSynchronize(stream_)); }

  // Queues a kernel of cuda/kernels/kernels.cu. `arguments` have the exact types of its parameters.
  template <typename... Arguments>
  CUresult Launch(const char* kernel, size_t blocks, Arguments... arguments) const {
    CUfunction function = nullptr;
    Check(cuda_, cuda_.ModuleGetFunction(&function, module_, kernel));
    void* parameters[] = {&arguments...};
    return cuda_.LaunchKernel(function, static_cast<unsigned>(blocks), 1, 1, gpu::kThreads, 1, 1, 0,
                              stream_, parameters, nullptr);
  }

  // The same, and waits for it.
  template <typename... Arguments>
  void Run(const char* kernel, size_t blocks, Arguments... arguments) const {
    Check(cuda_, Launch(kernel, blocks, arguments...));
    Wait();
  }

 private:
  static const CudaDriver& Open() {
    std::string problem;
    const CudaDriver* const cuda = OpenCudaDriver(&problem);
    if (cuda == nullptr) throw std::runtime_error(problem);
    return *cuda;
  }

  const CudaDriver& cuda_;
  const CUdevice device_;
  CUcontext context_ = nullptr;
  CUstream stream_ = nullptr;
  CUmodule module_ = nullptr;
};

// Where an array lies. Kernels reach both.
enum class ArrayPlace { kGpu, kHost };

// `count` values of T. REQUIRES: the Gpu outlives it.
template <typename T>
class GpuArray {
 public:
  GpuArray(const Gpu& gpu, size_t count, ArrayPlace place = ArrayPlace::kGpu)
      : gpu_(gpu), count_(count), place_(place) {
    const size_t bytes = std::max<size_t>(count, 1) * sizeof(T);
    if (place == ArrayPlace::kGpu) {
      Check(gpu.cuda(), gpu.cuda().MemAlloc(&address_, bytes));
    } else {
      void* address = nullptr;
      Check(gpu.cuda(), gpu.cuda().MemHostAlloc(&address, bytes, CU_MEMHOSTALLOC_DEVICEMAP));
      address_ = reinterpret_cast<CUdeviceptr>(address);
    }
  }
  GpuArray(const Gpu& gpu, const std::vector<T>& values, ArrayPlace place = ArrayPlace::kGpu)
      : GpuArray(gpu, values.size(), place) {
    Write(values);
  }
  ~GpuArray() {
    Check(gpu_.cuda(), place_ == ArrayPlace::kGpu
                           ? gpu_.cuda().MemFree(address_)
                           : gpu_.cuda().MemFreeHost(reinterpret_cast<void*>(address_)));
  }
  GpuArray(const GpuArray&) = delete;
  GpuArray& operator=(const GpuArray&) = delete;

  // In GPU memory it is not for the host.
  T* data() const { return reinterpret_cast<T*>(address_); }

  void Write(const std::vector<T>& values) const {
    Copy(address_, reinterpret_cast<CUdeviceptr>(values.data()));
  }
  std::vector<T> Read() const {
    std::vector<T> values(count_);
    Copy(reinterpret_cast<CUdeviceptr>(values.data()), address_);
    return values;
  }

 private:
  void Copy(CUdeviceptr to, CUdeviceptr from) const {
    Check(gpu_.cuda(), gpu_.cuda().MemcpyAsync(to, from, count_ * sizeof(T), gpu_.stream()));
    gpu_.Wait();
  }

  const Gpu& gpu_;
  const size_t count_;
  const ArrayPlace place_;
  CUdeviceptr address_ = 0;
};

}  // namespace weightmesh
