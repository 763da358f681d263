// Checks whether this process may lock enough memory for RDMA, which pins UCX's own buffers and the
// *snapshots* (copies of the weights) that it sends. The daemon must know that before it starts
// UCX. If UCX cannot lock its buffers, it tries again for ever, or starts and then receives
// nothing.
#include "daemon/transport/ucx/guards/locked_memory.h"

#include <sys/resource.h>

#include <fstream>
#include <string>

#include "absl/strings/numbers.h"
#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

constexpr uint64_t kMebibyte = uint64_t{1} << 20;

// Whether this process may lock any amount of memory. The capability CAP_IPC_LOCK allows that, but
// not inside a user namespace, which some containers have.
bool MayLockAll() {
  constexpr uint64_t kIpcLock = uint64_t{1} << 14;  // the bit of CAP_IPC_LOCK
  // Only the initial user namespace maps all users, from 0 on.
  uint64_t first_uid = 1;
  uint64_t first_uid_outside = 0;
  uint64_t uid_count = 0;
  std::ifstream("/proc/self/uid_map") >> first_uid >> first_uid_outside >> uid_count;
  uint64_t capabilities = 0;
  std::ifstream status("/proc/self/status");
  for (std::string word; status >> word;) {
    if (word != "CapEff:") continue;
    std::string digits;
    status >> digits;
    if (!absl::SimpleHexAtoi(digits, &capabilities)) break;
  }
  const bool is_in_initial_namespace = first_uid == 0 && uid_count == UINT32_MAX;
  return is_in_initial_namespace && (capabilities & kIpcLock) != 0;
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
  // The kernel counts registered memory once for each device.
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
