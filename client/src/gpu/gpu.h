// Gpu: one GPU as the client library uses it, with the kernels loaded. Any thread, but one at a
// time.
//
// Works in the GPU's primary context, which the CUDA runtime and so PyTorch use.
#pragma once

#include <memory>
#include <string>

#include "client/src/base/status.h"
#include "cuda/driver.h"

namespace weightmesh::client {

class Gpu {
 public:
  // Opens the GPU whose memory holds `address`. REFUSED if there is no driver, if `address` is not
  // in a GPU's memory, or if this library has no kernels for the GPU.
  static Status Open(const void* address, std::unique_ptr<Gpu>* gpu);
  ~Gpu();
  Gpu(const Gpu&) = delete;
  Gpu& operator=(const Gpu&) = delete;

  const CudaDriver& driver() const { return *driver_; }
  CUdevice device() const { return device_; }
  // The 16 bytes of cuDeviceGetUuid.
  std::string uuid() const;

  // INVALID if kernels in this GPU's context cannot use the memory at `address`. The message lacks
  // its subject, which the caller puts before it: "weights.data[2]".
  Status CheckAddress(const void* address) const;
  // INVALID if `stream` is of another GPU, or if it records a CUDA graph.
  Status CheckStream(CUstream stream) const;

  struct Kernels {
    CUfunction publish_fp32, publish_bf16, publish_int8;
    CUfunction mix_fp32, mix_bf16, mix_int8;
    CUfunction find_non_finite;
    CUfunction stream_measure, stream_check, stream_encode, stream_verify, stream_apply;
    CUfunction stream_sample;
    CUfunction apply_steps, encode_updates;
  };
  const Kernels& kernels() const { return kernels_; }

  // OK for CUDA_SUCCESS, otherwise GPU_FAILED. `what` says what was tried: "mixing".
  Status Check(CUresult result, const char* what) const;

  // While it lives, the GPU is current on this thread.
  //
  // While a thread of the trainer captures a CUDA graph, CUDA forbids every other thread to
  // allocate, free and wait, and a call that does so spoils the graph. `Current` lifts that: the
  // library's own work never belongs to a graph.
  class Current {
   public:
    explicit Current(const Gpu& gpu);
    ~Current();
    Current(const Current&) = delete;
    Current& operator=(const Current&) = delete;

    // If this is not CUDA_SUCCESS, the trainer has reset the GPU or the process is about to end.
    // Then nothing that the library has made on the GPU is there any more, and the driver may crash
    // if it gets such an object, also to free it.
    CUresult error() const { return error_; }

   private:
    const CudaDriver& driver_;
    CUresult error_;
    // The constructor exchanges this with the thread's capture mode, and the destructor again.
    CUstreamCaptureMode mode_ = CU_STREAM_CAPTURE_MODE_RELAXED;
  };

 private:
  Gpu(const CudaDriver* driver, CUdevice device) : driver_(driver), device_(device) {}
  Status LoadKernels();
  // CUDA_SUCCESS if `context_` is still the one that was opened.
  CUresult CheckContext() const;

  const CudaDriver* const driver_;
  const CUdevice device_;
  CUcontext context_ = nullptr;
  unsigned long long context_id_ = 0;  // a new one after each reset; 0 before CUDA 12.0
  CUmodule module_ = nullptr;
  Kernels kernels_ = {};
};

}  // namespace weightmesh::client
