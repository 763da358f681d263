// SharedGpuMapper: maps snapshots that the daemon has allocated in the memory of the trainer's GPU.
// Used by the handle's thread.
#pragma once

#include "client/src/gpu/gpu.h"
#include "client/src/gpu/gpu_mapper.h"

namespace weightmesh::client {

class SharedGpuMapper : public GpuMapper {
 public:
  using GpuMapper::GpuMapper;

  // `*address` is for the GPU: the host cannot read it.
  Status Map(int descriptor, uint64_t bytes, std::byte** address) override;
  void Unmap(std::byte* address, uint64_t bytes) override;

 private:
  uint64_t mapped_bytes_ = 0;  // more than asked for
};

}  // namespace weightmesh::client
