// QueuedWork: queues a series of copies and kernel launches on a CUDA stream, with one error check
// at the end. After the first failure it queues no more, and Wait reports that failure. The GPU's
// context is current for as long as the object lives. It is used on the trainer's thread.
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

  // Either side may be on the GPU. Both must stay valid until Wait has returned.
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

  // Waits for the stream, also after a failure, so that nothing still runs when the library returns
  // to the trainer. `what` names the work in the error message, such as "copying weights".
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
