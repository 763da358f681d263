// QueuedWork: copies and kernels on a stream. After the first failure it queues no more. Used by
// the handle's thread.
#pragma once

#include <cstddef>
#include <cstdint>

#include "client/src/gpu/gpu.h"

namespace weightmesh::client {

class QueuedWork {
 public:
  QueuedWork(const Gpu& gpu, void* stream)
      : gpu_(gpu),
        current_(gpu),
        stream_(static_cast<CUstream>(stream)),
        result_(current_.error()) {}

  // Either side may be on the GPU. Both must stay until Wait has returned.
  template <typename Element>
  void Copy(const Element* from, size_t count, Element* to) {
    if (result_ != CUDA_SUCCESS || count == 0) return;
    result_ = gpu_.driver().MemcpyAsync(reinterpret_cast<CUdeviceptr>(to),
                                        reinterpret_cast<CUdeviceptr>(from),
                                        count * sizeof(Element), stream_);
  }

  // `values` must have the types of the kernel's parameters.
  template <typename... Values>
  void Launch(CUfunction kernel, size_t blocks, uint32_t threads, Values... values) {
    if (result_ != CUDA_SUCCESS || blocks == 0) return;
    void* arguments[] = {&values...};
    result_ = gpu_.driver().LaunchKernel(kernel, static_cast<unsigned int>(blocks), 1, 1, threads,
                                         1, 1, 0, stream_, arguments, nullptr);
  }

  // Waits also after a failure: nothing may still run when the call returns.
  Status Wait(const char* what) {
    if (current_.error() != CUDA_SUCCESS) return gpu_.Check(current_.error(), what);
    const CUresult ended = gpu_.driver().StreamSynchronize(stream_);
    return gpu_.Check(result_ != CUDA_SUCCESS ? result_ : ended, what);
  }

 private:
  const Gpu& gpu_;
  const Gpu::Current current_;
  CUstream stream_;
  CUresult result_;
};

}  // namespace weightmesh::client
