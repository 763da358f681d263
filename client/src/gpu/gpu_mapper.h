// GpuMapper: a SnapshotMapper for a GPU. Kernels read and write its memory directly, or else a copy
// in a staging buffer on the GPU. Used by the handle's thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <utility>

#include "client/src/base/snapshot_mapper.h"
#include "client/src/gpu/gpu_memory.h"

namespace weightmesh::client {

class GpuMapper : public SnapshotMapper {
 public:
  // `gpu` must outlive the mapper.
  explicit GpuMapper(const Gpu* gpu) : gpu_(gpu) {}

  // Whether kernels cannot reach the mapped memory. Each Map decides anew.
  bool is_staged() const { return is_staged_; }

  // The address by which kernels and copies reach a byte of the mapped memory.
  template <typename Byte>
  Byte* ForGpu(Byte* address) const {
    return address + distance_;
  }

  // While is_staged(), the staging buffer will have at least `bytes` bytes. RESOURCES if the GPU
  // lacks them.
  Status ReserveStaging(uint64_t bytes);
  // Withdraws all earlier reservations.
  void CancelStaging() { reserved_bytes_ = 0; }
  std::byte* staging() const { return staging_.has_value() ? staging_->get() : nullptr; }

  // Notes that the driver has refused to lock `bytes` bytes. The first refusal gives a warning.
  void NoteRefusal(uint64_t bytes, CUresult result);
  std::string TakeWarning() { return std::exchange(warning_, ""); }

 protected:
  const Gpu* const gpu_;
  ptrdiff_t distance_ = 0;  // from the mapped address to that for kernels
  bool is_staged_ = false;

 private:
  std::optional<GpuArray<std::byte>> staging_;
  uint64_t staging_bytes_ = 0;
  uint64_t reserved_bytes_ = 0;
  bool has_warned_ = false;
  std::string warning_;
};

}  // namespace weightmesh::client
