// Finds out how many low-priority background threads the library can start without slowing the
// training. That is normally one per core of the CPU affinity. But a container's CPU quota
// throttles all its threads, whatever their priority, so under a quota only half of it is used. The
// quota is read from cgroup v1 and v2.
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

// Returns a small file's content, or "" if it cannot be read.
std::string ReadSystemFile(const std::string& path) {
  const UniqueFd file(open(path.c_str(), O_RDONLY | O_CLOEXEC));
  std::string text(8192, '\0');
  const ssize_t bytes = file.valid() ? read(file.get(), text.data(), text.size()) : 0;
  text.resize(std::max<ssize_t>(bytes, 0));
  return text;
}

// The quota of one cgroup in cores, or infinity. v2 has "quota period" in one file, and v1 has them
// in two. Only one version's files exist, so their concatenation reads alike. Without a quota it
// begins with "max" or "-1".
double QuotaIn(const std::string& folder) {
  const std::string text = ReadSystemFile(folder + "/cpu.max") +
                           ReadSystemFile(folder + "/cpu.cfs_quota_us") +
                           ReadSystemFile(folder + "/cpu.cfs_period_us");
  char* rest = nullptr;
  const double quota = std::strtod(text.c_str(), &rest);
  const double period = std::strtod(rest, nullptr);
  return quota > 0 && period > 0 ? quota / period : INFINITY;
}

// The lowest quota of this process's cgroup and its parents. `lines` is /proc/self/cgroup, and
// `line_key` selects the line. A container may see only the top folder, `mount`.
double LeastQuota(const std::string& mount, const std::string& lines, const std::string& line_key) {
  const size_t line = lines.find(line_key);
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
  // In v1 the cpu controller has its own line, which it may share with other controllers.
  for (const char* line_key : {":cpu:", ":cpu,", ",cpu:"})
    quota = std::min(quota, LeastQuota(root + "/sys/fs/cgroup/cpu", lines, line_key));
  return std::max(quota < allowed ? static_cast<uint32_t>(quota / 2) : allowed, 1U);
}

}  // namespace weightmesh::client
