// PhysicalMemory: GPU memory, as a file that processes can share.
#pragma once

#include <cstddef>
#include <memory>

namespace weightmesh::gpu_double {

// The file's name says the GPU, so that another process knows it, too.
class PhysicalMemory {
 public:
  // Null if the GPU has not so many bytes left. Each process counts only what it has allocated
  // itself. Every byte is 0xff at first: as a float that is NaN.
  static std::shared_ptr<PhysicalMemory> Allocate(int gpu, size_t bytes);

  // The memory behind the descriptor of another PhysicalMemory. Null if it is another file. The
  // descriptor remains the caller's.
  static std::shared_ptr<PhysicalMemory> Import(int descriptor);

  ~PhysicalMemory();
  PhysicalMemory(const PhysicalMemory&) = delete;
  PhysicalMemory& operator=(const PhysicalMemory&) = delete;

  // For memory that is mapped and never shared, so that it takes no descriptor of the process.
  void CloseDescriptor();

  int gpu() const { return gpu_; }
  size_t bytes() const { return bytes_; }
  int descriptor() const { return descriptor_; }

 private:
  PhysicalMemory(int gpu, size_t bytes, int descriptor, size_t counted_bytes);

  const int gpu_;
  const size_t bytes_;
  int descriptor_;              // -1: closed
  const size_t counted_bytes_;  // as used on the GPU
};

// The size of each GPU: WEIGHTMESH_GPU_DOUBLE_MEMORY, or else 16 GiB.
size_t GpuMemoryBytes();
size_t FreeGpuMemoryBytes(int gpu);

}  // namespace weightmesh::gpu_double
