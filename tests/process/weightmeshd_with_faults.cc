// weightmeshd with fault injection: the same daemon, but it also takes transport.faults. With
// these, WEIGHTMESH_FREEZE_AT_TRANSFER sets FaultOptions::freeze_at_transfer.
// WEIGHTMESH_TCP_TIMEOUT_MS replaces the time after which TCP gives up a connection of UCX.
#include <spdlog/spdlog.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <utility>

#include "daemon/transport/ucx/guards/tcp_timeout.h"
#include "daemon/weightmeshd.h"
#include "tests/process/fault_config.h"
#include "tests/testing/environment.h"

namespace weightmesh {
namespace {

// Logs how many operations each fault has hit, once it has stopped.
class LoggedFaults final : public FaultTransport {
 public:
  using FaultTransport::FaultTransport;
  void Stop() override {
    FaultTransport::Stop();
    spdlog::warn("faults injected: {}", DescribeFaults(counts()));
  }
};

std::unique_ptr<Transport> InjectFaults(const v1::FaultConfig& config,
                                        std::unique_ptr<Transport> transport) {
  spdlog::warn("transport.faults: this daemon loses, delays or damages data ON PURPOSE: {}",
               config.ShortDebugString());
  FaultOptions options = FaultOptionsOf(config);
  options.freeze_at_transfer = FromEnvironment("WEIGHTMESH_FREEZE_AT_TRANSFER", 0);
  return std::make_unique<LoggedFaults>(std::move(transport), options);
}

}  // namespace
}  // namespace weightmesh

extern "C" int setsockopt(int socket, int level, int name, const void* value,
                          socklen_t bytes) noexcept {
  constexpr unsigned kUsual = weightmesh::kUnacknowledgedMax_ms;
  static const auto timeout =
      static_cast<unsigned>(weightmesh::FromEnvironment("WEIGHTMESH_TCP_TIMEOUT_MS", kUsual));
  const bool is_timeout = level == IPPROTO_TCP && name == TCP_USER_TIMEOUT;
  if (is_timeout && *static_cast<const unsigned*>(value) == kUsual) value = &timeout;
  if (value == &timeout && timeout < kUsual) {
    // Linux may grow the buffer to 32 MB. With a whole segment in it, TCP would never give up.
    constexpr int kBufferBytes = 200'000;
    syscall(SYS_setsockopt, socket, SOL_SOCKET, SO_RCVBUF, &kBufferBytes, sizeof kBufferBytes);
  }
  return static_cast<int>(syscall(SYS_setsockopt, socket, level, name, value, bytes));
}

int main(int argc, char** argv) {
  return weightmesh::RunWeightmeshd(argc, argv, weightmesh::InjectFaults);
}
