// Finds out whether this process has run out of memory, descriptors or threads, and which limit is
// to blame. A bare ENOMEM or EAGAIN does not tell the user what to change, so each text names the
// limit and how to raise it.
//
// It tries to map memory and to open descriptors, and reads the thread counts from /proc and /sys.
// MemoryShortage and DescriptorShortage run in a signal handler, so they allocate nothing.
#include "daemon/runtime/surroundings/shortage.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <unistd.h>

#include <cerrno>
#include <cstdint>
#include <cstring>
#include <fstream>
#include <limits>
#include <vector>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_split.h"
#include "daemon/mem/file_descriptor.h"

namespace weightmesh {
namespace {

rlim_t SoftLimitOf(__rlimit_resource resource) {
  rlimit limit{RLIM_INFINITY, RLIM_INFINITY};
  ::getrlimit(resource, &limit);
  return limit.rlim_cur;
}

bool CanMap(size_t bytes, int protection) {
  void* const mapped = ::mmap(nullptr, bytes, protection, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (mapped == MAP_FAILED) return false;
  ::munmap(mapped, bytes);
  return true;
}

// Whether `cgroup` under `mount`, or one of its parents, has as many threads as it may have.
bool IsFull(const std::string& mount, std::string cgroup) {
  while (true) {
    uint64_t threads_max = 0;
    uint64_t threads = 0;
    if (std::ifstream(absl::StrCat(mount, cgroup, "/pids.max")) >> threads_max &&
        std::ifstream(absl::StrCat(mount, cgroup, "/pids.current")) >> threads &&
        threads >= threads_max) {
      return true;
    }
    const size_t slash = cgroup.rfind('/');
    if (slash == std::string::npos) return false;
    cgroup.resize(slash);
  }
}

bool HasFullCgroup() {
  std::ifstream cgroups("/proc/self/cgroup");
  // Lines are "0::/path" (v2) or "8:pids:/path" (v1).
  for (std::string line; std::getline(cgroups, line);) {
    const std::vector<std::string> fields = absl::StrSplit(line, absl::MaxSplits(':', 2));
    if (fields.size() != 3 || (!fields[1].empty() && fields[1] != "pids")) continue;
    if (IsFull("/sys/fs/cgroup/" + fields[1], fields[2])) return true;
  }
  return false;
}

// The threads of all users; 0 if that is unknown.
uint64_t ThreadsOfMachine() {
  std::ifstream load("/proc/loadavg");  // "0.20 0.18 0.12 1/80 11206"
  uint64_t threads = 0;
  load.ignore(std::numeric_limits<std::streamsize>::max(), '/') >> threads;
  return threads;
}

}  // namespace

// Why the process cannot get `bytes` more of memory. Null if it can.
const char* MemoryShortage(size_t bytes) {
  if (CanMap(bytes, PROT_READ | PROT_WRITE)) return nullptr;
  // Memory that cannot be written counts only as address space.
  if (!CanMap(bytes, PROT_NONE)) {
    return SoftLimitOf(RLIMIT_AS) != RLIM_INFINITY
               ? "the daemon has reached its limit of address space; raise it (ulimit -v, LimitAS=)"
               : "the daemon has too many memory mappings; raise vm.max_map_count (sysctl)";
  }
  return SoftLimitOf(RLIMIT_DATA) != RLIM_INFINITY
             ? "the daemon has reached its limit of data memory; raise it (ulimit -d, LimitDATA=)"
             : "the machine commits no more memory; free some, or change vm.overcommit_memory "
               "(sysctl)";
}

// Why the process cannot open `count` more descriptors. Null if it can. It holds one more at each
// level of the recursion, which needs no allocation.
const char* DescriptorShortage(int count) {
  if (count <= 0) return nullptr;
  const FileDescriptor held(::fcntl(STDERR_FILENO, F_DUPFD_CLOEXEC, 0));
  if (held.valid()) return DescriptorShortage(count - 1);
  return "the daemon's limit of open files is too low; raise it (ulimit -n, LimitNOFILE=)";
}

// Why a thread with a stack of `stack_bytes` has just failed to start. Never null.
const char* ThreadShortage(size_t stack_bytes) {
  if (const char* const memory = MemoryShortage(stack_bytes)) return memory;
  if (HasFullCgroup()) {
    return "the daemon's cgroup has reached its limit of processes and threads; raise pids.max "
           "(TasksMax=, the container's --pids-limit)";
  }
  // RLIMIT_NPROC counts the user's threads, and does not apply to root. The machine's count is an
  // upper bound for the user's, so a higher limit cannot be the cause.
  if (::getuid() != 0 && SoftLimitOf(RLIMIT_NPROC) <= ThreadsOfMachine()) {
    return "the daemon's user has reached the limit of processes and threads; raise it (ulimit -u, "
           "LimitNPROC=)";
  }
  return "a limit of processes and threads is reached that the daemon cannot read; look at "
         "pids.max of the cgroups around its container, ulimit -u, kernel.threads-max and "
         "kernel.pid_max";
}

// The text for the errno of a call that makes or passes a descriptor, with the limit behind it.
std::string DescribeDescriptorError(int error) {
  const std::string text = std::strerror(error);
  switch (error) {
    case EMFILE:
      return absl::StrCat(text, "; the daemon may have ", SoftLimitOf(RLIMIT_NOFILE),
                          " open files: raise its limit (ulimit -n, LimitNOFILE=)");
    case ETOOMANYREFS:
      return absl::StrCat(text, "; the daemon's user has over ", SoftLimitOf(RLIMIT_NOFILE),
                          " descriptors on their way to processes that do not read them: raise "
                          "the daemon's limit of open files (ulimit -n, LimitNOFILE=)");
    case ENFILE:
      return absl::StrCat(text, "; raise the machine's limit of open files (sysctl fs.file-max)");
    case ENOMEM:
    case ENOBUFS:
      return absl::StrCat(text, "; free some memory, or raise the daemon's limit (MemoryMax=)");
    default:
      return absl::StrCat(text, "; check the daemon's seccomp profile and security policy");
  }
}

// The limits that are too low for `snapshot_bytes` of shared memory, which counts as a file and as
// address space. Any limit of processor time is listed, because a daemon reaches it in the end.
std::vector<std::string> TightLimits(uint64_t snapshot_bytes) {
  std::vector<std::string> tight;
  const auto check_limit = [&tight](auto resource, const char* name, uint64_t needed) {
    rlimit limit{};
    if (getrlimit(resource, &limit) != 0 || limit.rlim_cur >= needed) return;
    tight.push_back(std::string(name) + "=" + std::to_string(limit.rlim_cur));
  };
  check_limit(RLIMIT_FSIZE, "LimitFSIZE", snapshot_bytes);
  check_limit(RLIMIT_AS, "LimitAS", snapshot_bytes);
  check_limit(RLIMIT_CPU, "LimitCPU", RLIM_INFINITY);
  return tight;
}

}  // namespace weightmesh
