// Checks before UCX starts that this process may lock enough memory for RDMA (locked_memory.h). It
// reads RLIMIT_MEMLOCK and the capability CAP_IPC_LOCK, which lifts that limit, but only outside a
// user namespace.
#include "daemon/transport/ucx/locked_memory.h"

#include <sys/resource.h>

#include <fstream>
#include <string>

#include "absl/strings/numbers.h"
#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

constexpr uint64_t kMebibyte = uint64_t{1} << 20;

// Whether this process may lock any amount of memory. CAP_IPC_LOCK allows that, but not inside a
// user namespace, as some containers have one. The first user namespace contains all users.
bool MayLockAll() {
  constexpr uint64_t kIpcLock = uint64_t{1} << 14;  // the bit of CAP_IPC_LOCK
  uint64_t first = 1, outside = 0, users = 0, capabilities = 0;
  std::ifstream("/proc/self/uid_map") >> first >> outside >> users;
  std::ifstream status("/proc/self/status");
  for (std::string word; status >> word;) {
    if (word == "CapEff:" && status >> word && !absl::SimpleHexAtoi(word, &capabilities)) break;
  }
  return first == 0 && users == UINT32_MAX && (capabilities & kIpcLock) != 0;
}

std::string RoundedUp(uint64_t bytes) {
  return absl::StrCat((bytes + kMebibyte - 1) / kMebibyte, " MiB");
}

}  // namespace

uint64_t LockedBytesMax() {
  rlimit limit{};
  const bool limited = getrlimit(RLIMIT_MEMLOCK, &limit) == 0 && limit.rlim_cur != RLIM_INFINITY;
  return limited && !MayLockAll() ? limit.rlim_cur : UINT64_MAX;
}

absl::Status CheckLockedMemory(const LockedMemoryNeed& need, uint64_t bytes_max) {
  const uint64_t own = need.rdma_ports * kUcxLockedBytesPerPort;
  const uint64_t snapshots = need.rdma_ports * need.registered_bytes;
  if (own + snapshots <= bytes_max) return absl::OkStatus();
  return absl::ResourceExhaustedError(
      absl::StrCat("the limit of locked memory is ",
                   bytes_max < kMebibyte ? absl::StrCat(bytes_max >> 10, " KiB")
                                         : absl::StrCat(bytes_max >> 20, " MiB"),
                   ", and RDMA needs ", RoundedUp(own), " for UCX and ",
                   snapshots == 0 ? "room" : RoundedUp(snapshots),
                   " for the snapshots; start weightmeshd without that limit (ulimit -l unlimited, "
                   "LimitMEMLOCK=infinity, or in a container the capability IPC_LOCK)"));
}

}  // namespace weightmesh
