// Finds out how many background threads the trainer's process can afford (spare_cores.h), from its
// CPU affinity and from the CPU quota of its container, in both cgroup v1 and v2.
#include "client/src/base/spare_cores.h"

#include <fcntl.h>
#include <sched.h>
#include <unistd.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <thread>

#include "client/src/base/unique_fd.h"

namespace weightmesh::client {
namespace {

// Empty if it cannot be read.
std::string ReadSystemFile(const std::string& path) {
  const UniqueFd file(open(path.c_str(), O_RDONLY | O_CLOEXEC));
  std::string text(8192, '\0');
  text.resize(file.valid() ? std::max<ssize_t>(read(file.get(), text.data(), text.size()), 0) : 0);
  return text;
}

// In cores. Without a quota the files begin with "max" or "-1".
double QuotaIn(const std::string& folder) {
  const std::string text = ReadSystemFile(folder + "/cpu.max") +
                           ReadSystemFile(folder + "/cpu.cfs_quota_us") +
                           ReadSystemFile(folder + "/cpu.cfs_period_us");
  char* rest = nullptr;
  const double quota = std::strtod(text.c_str(), &rest);
  const double period = std::strtod(rest, nullptr);
  return quota > 0 && period > 0 ? quota / period : INFINITY;
}

// Of the cgroup whose line has `mark`, and of its parents. A container may see only the top one.
double LeastQuota(const std::string& mount, const std::string& lines, const std::string& mark) {
  const size_t line = lines.find(mark);
  const size_t first = lines.find('/', line);
  if (first == std::string::npos) return INFINITY;
  double least = QuotaIn(mount);
  for (std::string path = lines.substr(first, lines.find('\n', first) - first); !path.empty();
       path.resize(path.rfind('/')))
    least = std::min(least, QuotaIn(mount + path));
  return least;
}

}  // namespace

uint32_t AllowedCores() {
  cpu_set_t cores;
  return sched_getaffinity(0, sizeof cores, &cores) == 0 ? CPU_COUNT(&cores)
                                                         : std::thread::hardware_concurrency();
}

uint32_t SpareCores(uint32_t allowed, const std::string& root) {
  const std::string lines = ReadSystemFile(root + "/proc/self/cgroup");
  double quota = LeastQuota(root + "/sys/fs/cgroup", lines, "0::");
  for (const char* mark : {":cpu:", ":cpu,", ",cpu:"})
    quota = std::min(quota, LeastQuota(root + "/sys/fs/cgroup/cpu", lines, mark));
  return std::max(quota < allowed ? static_cast<uint32_t>(quota / 2) : allowed, 1U);
}

}  // namespace weightmesh::client
