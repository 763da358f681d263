// Addresses of GPU memory, and the table of ranges.
#include "tests/gpu_double/memory/address_space.h"

#include <sys/mman.h>

#include <cstdio>
#include <cstdlib>
#include <map>

namespace weightmesh::gpu_double {
namespace {

constexpr size_t kGpuAddresses = size_t{1} << 40;  // as many aliases follow them
constexpr size_t kGuardBytes = 64 << 10;

std::map<uintptr_t, Range>& Ranges() {
  static auto* const ranges = new std::map<uintptr_t, Range>;
  return *ranges;
}

// The first address of GPU memory.
uintptr_t Base() {
  static const uintptr_t base = [] {
    void* const all = ::mmap(nullptr, 2 * kGpuAddresses, PROT_NONE,
                             MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (all == MAP_FAILED) {
      std::perror("gpu_double: no addresses for GPU memory; is there a limit (ulimit -v)?");
      std::abort();
    }
    return reinterpret_cast<uintptr_t>(all);
  }();
  return base;
}

void* AliasPointer(uintptr_t gpu_address) { return reinterpret_cast<void*>(AliasOf(gpu_address)); }

// What is at an address that is in no range.
const char* Describe(uintptr_t address) {
  if (!IsGpuAddress(address)) return "host memory that is not registered";
  const auto next = Ranges().upper_bound(address);
  const bool follows =
      next != Ranges().begin() && address - std::prev(next)->second.end() < kGuardBytes;
  return follows ? "memory beyond the end of an allocation"
                 : "GPU memory that is not mapped, or was freed";
}

}  // namespace

Range* FindRange(uintptr_t address) {
  const auto next = Ranges().upper_bound(address);
  if (next == Ranges().begin()) return nullptr;
  Range& range = std::prev(next)->second;
  return address < range.end() ? &range : nullptr;
}

bool RangesOverlap(uintptr_t begin, size_t bytes) {
  const auto next = Ranges().lower_bound(begin);
  return FindRange(begin) != nullptr || (next != Ranges().end() && next->first < begin + bytes);
}

void AddRange(Range range) {
  static unsigned long long last_id = 0;
  range.id = ++last_id;
  Ranges().emplace(range.begin, range);
}

void RemoveRange(uintptr_t begin) { Ranges().erase(begin); }

size_t LockedBytes() {
  size_t bytes = 0;
  for (const auto& [begin, range] : Ranges()) {
    if (range.kind == RangeKind::kHost || range.kind == RangeKind::kRegistered)
      bytes += range.bytes;
  }
  return bytes;
}

uintptr_t ReserveGpuAddresses(size_t bytes, size_t alignment) {
  static uintptr_t next = Base() + kGuardBytes;
  const uintptr_t begin = (next + alignment - 1) / alignment * alignment;
  if (bytes > kGpuAddresses || begin + bytes + kGuardBytes > Base() + kGpuAddresses) return 0;
  next = begin + bytes + kGuardBytes;
  return begin;
}

bool IsGpuAddress(uintptr_t address) { return address - Base() < kGpuAddresses; }

uintptr_t AliasOf(uintptr_t gpu_address) { return gpu_address + kGpuAddresses; }

bool MapAlias(uintptr_t gpu_address, const PhysicalMemory& memory) {
  return ::mmap(AliasPointer(gpu_address), memory.bytes(), PROT_READ | PROT_WRITE,
                MAP_SHARED | MAP_FIXED, memory.descriptor(), 0) != MAP_FAILED;
}

void UnmapAlias(uintptr_t gpu_address, size_t bytes) {
  ::mmap(AliasPointer(gpu_address), bytes, PROT_NONE,
         MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | MAP_FIXED, -1, 0);
}

void ProtectAlias(uintptr_t gpu_address, size_t bytes, bool read, bool write) {
  ::mprotect(AliasPointer(gpu_address), bytes, (read ? PROT_READ : 0) | (write ? PROT_WRITE : 0));
}

Access AccessOf(int gpu, uintptr_t address, size_t bytes, bool write) {
  if (!IsGpuAddress(address) && IsGpuAddress(address - kGpuAddresses)) address -= kGpuAddresses;
  const Range* const first = FindRange(address);
  if (first == nullptr) return {0, address, nullptr, Describe(address)};
  // An access may cross from one mapping into the next.
  const Range* range = first;
  for (;;) {
    if ((range->readers >> gpu & 1) == 0) {
      return {0, address, range, "memory that this GPU may not access"};
    }
    if (write && (range->writers >> gpu & 1) == 0) return {0, address, range, "read-only memory"};
    if (address + bytes <= range->end()) break;
    range = FindRange(range->end());
    if (range == nullptr) return {0, address, first, "memory beyond the end of an allocation"};
  }
  return {first->IsHostMemory() ? address : AliasOf(address), address, first, ""};
}

}  // namespace weightmesh::gpu_double
