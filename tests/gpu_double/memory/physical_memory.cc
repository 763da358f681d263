// GPU memory as memfds.
#include "tests/gpu_double/memory/physical_memory.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cstdint>
#include <cstdio>
#include <cstring>
#include <string>

#include "tests/gpu_double/calls.h"
#include "tests/gpu_double/contexts.h"

namespace weightmesh::gpu_double {
namespace {

constexpr size_t kPoisonedBytesMax = 256 << 20;  // more would take too long; the rest is 0

size_t used_bytes[kGpusMax] = {};

void Poison(int file, size_t bytes) {
  if (bytes > kPoisonedBytesMax) return;
  void* const all = ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (all == MAP_FAILED) return;
  std::memset(all, 0xff, bytes);
  ::munmap(all, bytes);
}

}  // namespace

PhysicalMemory::PhysicalMemory(int gpu, size_t bytes, int descriptor, size_t counted_bytes)
    : gpu_(gpu), bytes_(bytes), descriptor_(descriptor), counted_bytes_(counted_bytes) {
  used_bytes[gpu] += counted_bytes;
}

PhysicalMemory::~PhysicalMemory() {
  used_bytes[gpu_] -= counted_bytes_;
  CloseDescriptor();
}

void PhysicalMemory::CloseDescriptor() {
  if (descriptor_ >= 0) ::close(descriptor_);
  descriptor_ = -1;
}

std::shared_ptr<PhysicalMemory> PhysicalMemory::Allocate(int gpu, size_t bytes) {
  if (bytes > FreeGpuMemoryBytes(gpu)) return nullptr;
  const std::string name = "weightmesh-gpu-" + std::to_string(gpu);
  const int file = ::memfd_create(name.c_str(), MFD_CLOEXEC | MFD_ALLOW_SEALING);
  if (file < 0) return nullptr;
  if (::ftruncate(file, static_cast<off_t>(bytes)) != 0) {
    ::close(file);
    return nullptr;
  }
  ::fcntl(file, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL);
  Poison(file, bytes);
  return std::shared_ptr<PhysicalMemory>(new PhysicalMemory(gpu, bytes, file, bytes));
}

std::shared_ptr<PhysicalMemory> PhysicalMemory::Import(int descriptor) {
  const std::string link = "/proc/self/fd/" + std::to_string(descriptor);
  char name[64] = {};
  int gpu = -1;
  struct stat file = {};
  if (::readlink(link.c_str(), name, sizeof name - 1) < 0 ||
      std::sscanf(name, "/memfd:weightmesh-gpu-%d", &gpu) != 1 || gpu < 0 || gpu >= kGpusMax ||
      ::fstat(descriptor, &file) != 0) {
    return nullptr;
  }
  const int own = ::fcntl(descriptor, F_DUPFD_CLOEXEC, 3);
  if (own < 0) return nullptr;
  const auto bytes = static_cast<size_t>(file.st_size);
  return std::shared_ptr<PhysicalMemory>(new PhysicalMemory(gpu, bytes, own, 0));
}

size_t GpuMemoryBytes() { return static_cast<size_t>(NumberSetting("MEMORY", int64_t{16} << 30)); }

size_t FreeGpuMemoryBytes(int gpu) {
  const size_t all = GpuMemoryBytes();
  return all < used_bytes[gpu] ? 0 : all - used_bytes[gpu];
}

}  // namespace weightmesh::gpu_double
