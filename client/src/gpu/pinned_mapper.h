// PinnedMapper: maps snapshots in host memory, and locks their pages so that kernels can read and
// write them over PCIe. If the driver refuses that, the snapshots are staged. Used by the handle's
// thread.
#pragma once

#include "client/src/gpu/gpu.h"
#include "client/src/gpu/gpu_mapper.h"

namespace weightmesh::client {

class PinnedMapper : public GpuMapper {
 public:
  using GpuMapper::GpuMapper;

  Status Map(int descriptor, uint64_t bytes, std::byte** address) override;
  void Unmap(std::byte* address, uint64_t bytes) override;
};

}  // namespace weightmesh::client
