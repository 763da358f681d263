// Arrays that the client library allocates for a GPU. Used by the handle's thread.
#pragma once

#include <cstddef>
#include <memory>
#include <new>
#include <string>

#include "client/src/gpu/gpu.h"

namespace weightmesh::client {

// An array of `Element` in the memory of the GPU. The host cannot read it.
template <typename Element>
class GpuArray {
 public:
  // `gpu` must outlive the array.
  explicit GpuArray(const Gpu* gpu) : gpu_(gpu) {}
  ~GpuArray() {
    if (address_ == 0) return;
    const Gpu::Current current(*gpu_);
    if (current.error() == CUDA_SUCCESS) gpu_->driver().MemFree(address_);
  }
  GpuArray(const GpuArray&) = delete;
  GpuArray& operator=(const GpuArray&) = delete;

  // Call it once. RESOURCES if the GPU has no memory.
  Status Allocate(size_t count) {
    const Gpu::Current current(*gpu_);
    const size_t bytes = count * sizeof(Element);
    const CUresult result = gpu_->driver().MemAlloc(&address_, bytes);
    if (result == CUDA_SUCCESS) return {};
    address_ = 0;
    return Resources("the GPU gives no " + std::to_string(bytes) + " bytes of memory: " +
                     gpu_->driver().Describe(result) + "; attach before the trainer fills the GPU");
  }

  // For kernels and copies only.
  Element* get() const { return reinterpret_cast<Element*>(address_); }

 private:
  const Gpu* const gpu_;
  CUdeviceptr address_ = 0;
};

// An array in host memory. It is page-locked if the driver allows that: then copies are faster, and
// kernels can reach it.
template <typename Element>
class PinnedArray {
 public:
  explicit PinnedArray(const Gpu* gpu) : gpu_(gpu) {}
  ~PinnedArray() {
    if (elements_ == nullptr || refusal_ != CUDA_SUCCESS) return;
    const Gpu::Current current(*gpu_);
    if (current.error() == CUDA_SUCCESS) gpu_->driver().MemFreeHost(elements_);
  }
  PinnedArray(const PinnedArray&) = delete;
  PinnedArray& operator=(const PinnedArray&) = delete;

  // Call it once. RESOURCES if the host has no memory.
  Status Allocate(size_t count) {
    const Gpu::Current current(*gpu_);
    void* address = nullptr;
    refusal_ = gpu_->driver().MemHostAlloc(&address, count * sizeof(Element), 0);
    if (refusal_ != CUDA_SUCCESS) unlocked_.reset(new (std::nothrow) Element[count]);
    elements_ = refusal_ == CUDA_SUCCESS ? static_cast<Element*>(address) : unlocked_.get();
    if (elements_ != nullptr) return {};
    return Resources("there are no " + std::to_string(count * sizeof(Element)) +
                     " bytes of host memory: raise the trainer's limit on memory");
  }

  // Why the array is not locked; CUDA_SUCCESS if it is.
  CUresult refusal() const { return refusal_; }

  Element* get() const { return elements_; }
  Element& operator[](size_t index) const { return elements_[index]; }

 private:
  const Gpu* const gpu_;
  Element* elements_ = nullptr;
  CUresult refusal_ = CUDA_SUCCESS;
  std::unique_ptr<Element[]> unlocked_;
};

}  // namespace weightmesh::client
