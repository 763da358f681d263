// weightmeshd with fault injection: the same daemon, but it also takes transport.faults. With
// these, WEIGHTMESH_FREEZE_AT_TRANSFER sets FaultOptions::freeze_at_transfer.
#include <spdlog/spdlog.h>

#include <utility>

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

int main(int argc, char** argv) {
  return weightmesh::RunWeightmeshd(argc, argv, weightmesh::InjectFaults);
}
