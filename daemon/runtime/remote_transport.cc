// Makes the UCX transports, or a loopback transport, which reaches no other process.
#include "daemon/runtime/remote_transport.h"

#include <spdlog/spdlog.h>

#include <string>
#include <utility>
#include <vector>

#include "absl/algorithm/container.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "absl/strings/str_split.h"
#include "daemon/control/base/message_limits.h"
#include "daemon/transport/loopback.h"
#include "daemon/transport/ucx/network_device.h"
#include "daemon/transport/ucx/ucx_transport.h"

namespace weightmesh {
namespace {

constexpr char kLoopback[] = "loopback";
// How long to wait for devices without a carrier if another one is ready. Some ports never get a
// cable.
constexpr absl::Duration kOtherDevicesPatience = absl::Seconds(10);

UcxOptions UcxOptionsOf(const v1::DaemonConfig& config, const std::string& data_ip) {
  UcxOptions options;
  options.network_devices = absl::StrJoin(config.transport().devices(), ",");
  options.control_ip = data_ip;
  options.data_ports = ParsePortRange(config.transport().data_ports()).value_or(PortRange{});
  options.on_gpu_failed = [](const std::string& reason) {
    spdlog::error("{}, so their pulls fail; look at nvidia-smi, and restart weightmeshd", reason);
  };
  return options;
}

bool IsListed(const v1::TransportConfig& transport, DataPath path) {
  return transport.paths().empty() || absl::c_linear_search(transport.paths(), PathName(path));
}

// With a certificate, weights stay encrypted unless the user has allowed this path.
bool IsExcludedByTls(const v1::DaemonConfig& config, DataPath path) {
  const v1::TransportConfig& transport = config.transport();
  if (!config.has_tls() || path == DataPath::kStream) return false;
  return !transport.insecure_tcp_weights() &&
         !(path == DataPath::kRdma && transport.trusted_fabric());
}

// Why the configuration excludes a path; empty: it does not.
std::string WhyExcluded(const v1::DaemonConfig& config, DataPath path) {
  if (!IsListed(config.transport(), path)) return "transport.paths (--paths) leaves it out";
  if (!IsExcludedByTls(config, path)) return "";
  if (config.transport().require_encryption()) return "it is not encrypted (--require-encryption)";
  if (path == DataPath::kTcp) return "it is not encrypted (--insecure-tcp-weights allows that)";
  if (RdmaPorts().empty()) return "no RDMA device on this host";
  return "it is not encrypted (--trusted-fabric allows that)";
}

// As LinkList.unused_rdma. A user who has ruled RDMA out needs no advice.
std::string DescribeUnusedRdma(const v1::DaemonConfig& config) {
  const v1::TransportConfig& transport = config.transport();
  const std::vector<std::string> ports = RdmaPorts();
  if (ports.empty() || !IsExcludedByTls(config, DataPath::kRdma) ||
      !IsListed(transport, DataPath::kRdma) || transport.require_encryption()) {
    return "";
  }
  return absl::StrCat("RDMA (", absl::StrJoin(ports, ", "),
                      ") is not used, because it is not encrypted. If you trust everybody on its "
                      "network, pass --trusted-fabric on all machines");
}

// Where the two transports differ in a setting, that of the second gets a name of its own.
void AddSettings(const UcxTransport& ucx, RemotePaths* remote) {
  for (const auto& [name, value] : ucx.settings()) {
    std::string& known = remote->settings[name];
    if (known.empty()) known = value;
    if (value.empty() || known == value) continue;
    if (name == "network") {
      absl::StrAppend(&known, ", ", value);
    } else {
      remote->settings[absl::StrCat(name, " for RDMA")] = value;
    }
  }
}

absl::Status OpenUcx(UcxOptions options, DataPath path, RemotePaths* remote) {
  options.network = path == DataPath::kRdma ? UcxNetwork::kRdma : UcxNetwork::kTcp;
  absl::StatusOr<std::unique_ptr<UcxTransport>> opened = NewUcxTransport(options);
  RemotePath& added = remote->paths[path];
  if (!opened.ok()) {
    added.offer.problem = std::string(opened.status().message());
    return opened.status();
  }
  const UcxTransport* const ucx = opened->get();
  AddSettings(*ucx, remote);
  added.transport = *std::move(opened);
  added.offer.traits = ucx->traits();
  added.why_unfit = [ucx](absl::string_view traits) { return ucx->WhyUnfit(traits); };
  if (path == DataPath::kRdma) {
    remote->has_rdma = true;
    remote->rdma_reaches_gpus = [ucx] { return ucx->rdma_reaches_gpus(); };
  } else {
    added.offer.listeners = absl::StrSplit(remote->settings["data port"], ", ", absl::SkipEmpty());
    if (added.offer.listeners.size() > kDataAddressesMax) added.offer.listeners.clear();
  }
  return absl::OkStatus();
}

// A fault of RDMA only costs speed. But a mistake in the names of the devices ends the start.
absl::Status OpenUcxPaths(const UcxOptions& options, RemotePaths* remote) {
  const auto open = [&](DataPath path) {
    const bool is_wanted = remote->paths[path].offer.problem.empty();
    return is_wanted ? OpenUcx(options, path, remote) : absl::OkStatus();
  };
  absl::Status tcp = open(DataPath::kTcp);
  if (!tcp.ok() && !absl::IsUnimplemented(tcp)) return tcp;
  absl::Status rdma = open(DataPath::kRdma);
  if (absl::IsUnimplemented(rdma) && !tcp.ok()) {
    return absl::FailedPreconditionError(
        absl::StrCat("UCX has no network: ", tcp.message(), "; and ", rdma.message()));
  }
  if (absl::IsNotFound(rdma) || absl::IsInvalidArgument(rdma)) return rdma;
  if (!rdma.ok() && !absl::IsUnimplemented(rdma)) {
    spdlog::warn("segments cannot take the path rdma: {}", std::string(rdma.message()));
  }
  return absl::OkStatus();
}

}  // namespace

absl::StatusOr<RemotePaths> MakeRemotePaths(const v1::DaemonConfig& config,
                                            const std::string& data_ip) {
  const v1::TransportConfig& transport = config.transport();
  if (transport.kind() == kLoopback) {
    static const LoopbackHub* const hub = new LoopbackHub;
    return RemotePaths(
        {kLoopback, std::make_unique<LoopbackTransport>(*hub), {}, /*has_rdma=*/true});
  }
  RemotePaths remote;
  remote.kind = transport.kind();
  remote.offers_choice = !transport.has_faults();
  remote.unused_rdma = DescribeUnusedRdma(config);
  for (const DataPath path : kDataPaths) {
    const bool is_faultless = transport.has_faults() && path != DataPath::kTcp;
    remote.paths[path].offer.problem =
        is_faultless ? "transport.faults is set" : WhyExcluded(config, path);
  }
  if (absl::Status opened = OpenUcxPaths(UcxOptionsOf(config, data_ip), &remote); !opened.ok()) {
    return opened;
  }
  ByPath<std::string> problems;
  for (const DataPath path : kDataPaths) problems[path] = remote.paths[path].offer.problem;
  if (absl::c_any_of(problems.values, [](const std::string& one) { return one.empty(); })) {
    return remote;
  }
  return absl::FailedPreconditionError(
      absl::StrCat("segments have no path: ", DescribeProblems(problems)));
}

absl::StatusOr<std::string> WhyTransportMustWait(const v1::DaemonConfig& config,
                                                 const std::string& data_ip,
                                                 absl::Duration waited) {
  if (config.transport().kind() == kLoopback) return "";
  if (!WhyExcluded(config, DataPath::kRdma).empty() &&
      !WhyExcluded(config, DataPath::kTcp).empty()) {
    return "";
  }
  const absl::StatusOr<NetworkReadiness> readiness = ReadinessOf(UcxOptionsOf(config, data_ip));
  if (!readiness.ok()) return readiness.status();
  return readiness->any_ready && waited >= kOtherDevicesPatience ? "" : readiness->lacks;
}

}  // namespace weightmesh
