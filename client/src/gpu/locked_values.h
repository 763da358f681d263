// LockedValues: page-locks an existing array in host memory for as long as this object lives, so
// that CUDA kernels can read it in place. The library uses it for the replicas' shared copy of the
// model, which then needs no memory on the GPU. It is used on the trainer's thread.
#pragma once

#include <sys/mman.h>
#include <unistd.h>

#include <bit>
#include <cstdint>
#include <span>

#include "client/src/gpu/gpu.h"

namespace weightmesh::client {

class LockedValues {
 public:
  // `gpu` must outlive this.
  explicit LockedValues(const Gpu* gpu) : gpu_(gpu) {}
  ~LockedValues() {
    if (pages_.empty()) return;
    const Gpu::Current current(*gpu_);
    if (current.error() == CUDA_SUCCESS) gpu_->driver().MemHostUnregister(pages_.data());
    (void)madvise(pages_.data(), pages_.size_bytes(), MADV_KEEPONFORK);
  }
  LockedValues(const LockedValues&) = delete;
  LockedValues& operator=(const LockedValues&) = delete;

  // Call it once. It locks only the whole pages within `values`, because those at the two ends hold
  // other data, too. The array must not be freed while this lives. A forked process finds zeros in
  // the locked pages.
  CUresult Lock(std::span<const float> values) {
    // Both are in floats: the size of a page, and the distance to the first page boundary.
    const size_t page = static_cast<size_t>(sysconf(_SC_PAGESIZE)) / sizeof(float);
    const size_t past_boundary = reinterpret_cast<uintptr_t>(values.data()) / sizeof(float) % page;
    const size_t head = (page - past_boundary) % page;
    if (values.size() < head + page) return CUDA_SUCCESS;
    const std::span pages(const_cast<float*>(&values[head]), (values.size() - head) / page * page);
    const Gpu::Current current(*gpu_);
    const CUresult result = gpu_->driver().MemHostRegister(pages.data(), pages.size_bytes(),
                                                           CU_MEMHOSTREGISTER_DEVICEMAP);
    if (result != CUDA_SUCCESS) return result;
    pages_ = pages;
    // Otherwise Linux copies locked pages in each fork, as for every worker of a data loader.
    (void)madvise(pages.data(), pages.size_bytes(), MADV_WIPEONFORK);
    return gpu_->driver().MemHostGetDevicePointer(&for_gpu_, pages.data(), 0);
  }

  // The address for kernels, or null if not all of these values are locked.
  float* Reach(const float* values, size_t count) const {
    if (for_gpu_ == 0 || values < pages_.data() || values + count > pages_.data() + pages_.size())
      return nullptr;
    return std::bit_cast<float*>(for_gpu_) + (values - pages_.data());
  }

 private:
  const Gpu* const gpu_;
  std::span<float> pages_;   // the locked part of the array
  CUdeviceptr for_gpu_ = 0;  // its address for kernels
};

}  // namespace weightmesh::client
