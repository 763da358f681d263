// Asks the system, and reads /proc and /sys.
#include "daemon/runtime/doctor/machine.h"

#include <sys/resource.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include <cerrno>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <iterator>
#include <system_error>
#include <utility>
#include <vector>

#include "absl/strings/str_split.h"
#include "absl/time/clock.h"
#include "daemon/control/tls/tls_files.h"
#include "daemon/control/tls/token.h"
#include "daemon/mem/arena_budget.h"
#include "daemon/mem/file_descriptor.h"
#include "daemon/transport/ucx/guards/locked_memory.h"
#include "daemon/transport/ucx/network_device.h"

namespace weightmesh {
namespace {

uint64_t LimitOf(int resource) {
  rlimit limit{};
  if (getrlimit(resource, &limit) != 0 || limit.rlim_cur == RLIM_INFINITY) return UINT64_MAX;
  return limit.rlim_cur;
}

uint64_t CountOpenFiles() {
  std::error_code error;
  const std::filesystem::directory_iterator all("/proc/self/fd", error);
  return static_cast<uint64_t>(std::distance(begin(all), end(all)));
}

// Why no file can be written in `folder`; empty: one can.
std::string WhyNotWritable(const std::string& folder) {
  std::string path = folder + "/doctor.XXXXXX";
  const FileDescriptor file(mkstemp(path.data()));
  if (!file.valid()) return strerror(errno);
  const bool written = write(file.get(), "ok", 2) == 2 && fsync(file.get()) == 0;
  const int error = errno;
  unlink(path.c_str());
  return written ? "" : strerror(error);
}

v1::NetworkDevice LookAtDevice(absl::string_view lane) {
  const std::pair<std::string, std::string> parts = absl::StrSplit(lane, absl::MaxSplits('/', 1));
  v1::NetworkDevice device;
  device.set_transport(parts.first);
  device.set_name(parts.second);
  device.set_problem(WhyDeviceIsNotReady(parts.second));
  device.set_megabits_per_second(SpeedOfDevice(parts.second));
  return device;
}

v1::OwnCertificate LookAtCertificate(const v1::TlsConfig& tls) {
  const absl::Time now = absl::Now();
  const absl::StatusOr<TlsMaterial> material =
      tls.token_file().empty()
          ? ReadTlsFiles({tls.certificate_file(), tls.private_key_file(), tls.authority_file()},
                         now)
          : CertificateOfToken(tls.token_file(), Role::kPeer, "from-a-token");
  v1::OwnCertificate certificate;
  if (!material.ok()) {
    certificate.set_problem(std::string(material.status().message()));
    return certificate;
  }
  certificate.set_identity(Describe(material->identity));
  certificate.set_valid_for_s(absl::ToDoubleSeconds(material->valid_until - now));
  certificate.set_ends_soon(EndsSoon(*material, now));
  return certificate;
}

}  // namespace

v1::Machine LookAtMachine(const v1::DaemonConfig& config, absl::string_view lanes) {
  const std::string& state_directory = config.state_directory();
  v1::Machine machine;
  const ArenaLimit by_system = DefaultArenaLimit();
  machine.set_arena_bytes_max(config.limits().arena_bytes_max());
  machine.set_arena_bytes_max_origin(
      machine.arena_bytes_max() == by_system.bytes ? by_system.origin : "limits.arena_bytes_max");
  machine.set_locked_bytes_max(LockedBytesMax());
  machine.set_files_open(CountOpenFiles());
  machine.set_files_open_max(LimitOf(RLIMIT_NOFILE));
  machine.set_state_directory(state_directory);
  machine.set_state_problem(WhyNotWritable(state_directory));
  struct statvfs disk {};
  if (statvfs(state_directory.c_str(), &disk) == 0) {
    machine.set_state_bytes_free(uint64_t{disk.f_bavail} * disk.f_frsize);
  }
  for (const absl::string_view lane : absl::StrSplit(lanes, ", ", absl::SkipEmpty())) {
    *machine.add_devices() = LookAtDevice(lane);
  }
  for (const std::string& port : RdmaPorts()) machine.add_rdma_devices(port);
  std::ifstream("/sys/module/nvidia/version") >> *machine.mutable_nvidia_driver();
  if (config.has_tls()) *machine.mutable_certificate() = LookAtCertificate(config.tls());
  return machine;
}

}  // namespace weightmesh
