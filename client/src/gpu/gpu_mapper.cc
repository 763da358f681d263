// The fallback for a trainer on a GPU if the CUDA driver refuses to page-lock host memory.
//
// Normally kernels read and write the weights' snapshots directly in the memory that the trainer
// shares with its daemon, which a GpuMapper locks and maps for them. If the driver refuses, the
// mapper is *staged*: kernels then work on a staging buffer on the GPU, and the data is copied.
// This file allocates that buffer, and words the warning.
#include "client/src/gpu/gpu_mapper.h"

#include <algorithm>

namespace weightmesh::client {

// Each user of the buffer reserves what it needs. The largest size is remembered, but is allocated
// only while the mapper is staged.
Status GpuMapper::ReserveStaging(uint64_t bytes) {
  reserved_bytes_ = std::max(reserved_bytes_, bytes);
  if (!is_staged_ || reserved_bytes_ <= staging_bytes_) return {};
  Status status = staging_.emplace(gpu_).Allocate(reserved_bytes_);
  staging_bytes_ = status.ok() ? reserved_bytes_ : 0;
  return status;
}

// Prepares a warning for the user, at the first refusal only.
void GpuMapper::NoteRefusal(uint64_t bytes, CUresult result) {
  if (std::exchange(has_warned_, true)) return;
  warning_ = "the CUDA driver cannot lock " + std::to_string(bytes) + " bytes of host memory (" +
             gpu_->driver().Describe(result) +
             "), so exchanges copy through a buffer on the GPU, which is slower. WSL2 and Linux "
             "6.11 limit such memory; elsewhere raise the trainer's limit (in a container: "
             "--memory). Fewer slots, or bf16 on the wire, need less of it";
}

}  // namespace weightmesh::client
