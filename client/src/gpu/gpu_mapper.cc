// The fallback of a GpuMapper for host memory that the driver refuses to page-lock: it reserves a
// staging buffer through which the data is copied instead, and warns the user about that.
#include "client/src/gpu/gpu_mapper.h"

#include <algorithm>

namespace weightmesh::client {

Status GpuMapper::ReserveStaging(uint64_t bytes) {
  reserved_bytes_ = std::max(reserved_bytes_, bytes);
  if (!is_staged_ || reserved_bytes_ <= staging_bytes_) return {};
  Status status = staging_.emplace(gpu_).Allocate(reserved_bytes_);
  staging_bytes_ = status.ok() ? reserved_bytes_ : 0;
  return status;
}

void GpuMapper::NoteRefusal(uint64_t bytes, CUresult result) {
  if (std::exchange(has_warned_, true)) return;
  warning_ = "the CUDA driver cannot lock " + std::to_string(bytes) + " bytes of host memory (" +
             gpu_->driver().Describe(result) +
             "), so exchanges copy through a buffer on the GPU, which is slower. WSL2 and Linux "
             "6.11 limit such memory; elsewhere raise the trainer's limit (in a container: "
             "--memory). Fewer slots, or bf16 on the wire, need less of it";
}

}  // namespace weightmesh::client
