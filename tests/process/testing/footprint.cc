// Reads footprints from /proc.
#include "tests/process/testing/footprint.h"

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <sstream>

#include "absl/strings/str_cat.h"
#include "tests/process/testing/child.h"

namespace weightmesh {
namespace {

// Its stack and its heap, each with a guard.
constexpr int kMappingsOfThread = 4;

int CountEntries(const std::string& folder) {
  int count = 0;
  std::error_code ignored;
  for (auto entry = std::filesystem::directory_iterator(folder, ignored);
       !ignored && entry != std::filesystem::directory_iterator(); entry.increment(ignored)) {
    ++count;
  }
  return count;
}

// gRPC starts these one by one, as many as its calls and timers have ever needed at once.
int CountPoolThreads(const std::string& folder) {
  int count = 0;
  std::error_code ignored;
  for (auto entry = std::filesystem::directory_iterator(folder, ignored);
       !ignored && entry != std::filesystem::directory_iterator(); entry.increment(ignored)) {
    std::string found;
    std::getline(std::ifstream(entry->path() / "comm"), found);
    count += found == "default-executo" || found == "grpc_global_tim";  // cut to 15 characters
  }
  return count;
}

}  // namespace

std::string Footprint::ToString() const {
  return absl::StrCat(descriptors, " descriptors, ", threads, " threads and ", pool_threads,
                      " of gRPC's pools, ", mappings, " mappings, ", resident_kb, " KiB resident");
}

Footprint FootprintOf(pid_t pid) {
  const std::string folder = "/proc/" + std::to_string(pid);
  Footprint footprint;
  footprint.descriptors = CountEntries(folder + "/fd");
  footprint.pool_threads = CountPoolThreads(folder + "/task");
  footprint.threads = CountEntries(folder + "/task") - footprint.pool_threads;
  std::ifstream maps(folder + "/maps");
  for (std::string line; std::getline(maps, line);) ++footprint.mappings;
  std::ifstream status(folder + "/status");
  for (std::string line; std::getline(status, line);) {
    if (line.rfind("VmRSS:", 0) == 0) footprint.resident_kb = std::stol(line.substr(6));
  }
  return footprint;
}

std::string AwaitReturnTo(const Footprint& before, pid_t pid, const GrowthLimit& limit,
                          absl::Duration patience) {
  Footprint now;
  const bool returned = Await(
      [&] {
        now = FootprintOf(pid);
        const int pool_grew_by = std::max(0, now.pool_threads - before.pool_threads);
        return now.descriptors <= before.descriptors + limit.descriptors &&
               now.threads <= before.threads + limit.threads &&
               now.mappings <=
                   before.mappings + limit.mappings + kMappingsOfThread * pool_grew_by &&
               now.resident_kb <= before.resident_kb + limit.resident_kb;
      },
      patience);
  std::printf("process %d: %s; before: %s\n", pid, now.ToString().c_str(),
              before.ToString().c_str());
  if (returned) return "";
  return absl::StrCat("process ", pid, " holds ", now.ToString(), "; before it held ",
                      before.ToString());
}

}  // namespace weightmesh
