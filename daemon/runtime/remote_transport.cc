// Makes the UCX transports, or a loopback transport, which reaches no other process.
#include "daemon/runtime/remote_transport.h"

#include <spdlog/spdlog.h>
#include <unistd.h>

#include <string>
#include <utility>

#include "absl/algorithm/container.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "absl/strings/str_split.h"
#include "daemon/control/base/message_limits.h"
#include "daemon/transport/loopback.h"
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

// Why the configuration excludes a path; empty: it does not.
std::string WhyExcluded(const v1::DaemonConfig& config, DataPath path) {
  const v1::TransportConfig& transport = config.transport();
  if (!transport.paths().empty() && !absl::c_linear_search(transport.paths(), PathName(path))) {
    // `weightmesh run` passes --paths itself on such a machine, so that is not the user's cause.
    if (path == DataPath::kRdma && access("/dev/infiniband", F_OK) != 0) {
      return "there is no /dev/infiniband, and transport.paths (--paths) leaves it out";
    }
    return "transport.paths (--paths) leaves it out";
  }
  if (transport.require_encryption() && path != DataPath::kStream) {
    return "it is not encrypted (--require-encryption)";
  }
  return "";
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
  remote.requires_encryption = transport.require_encryption();
  for (const DataPath path : kDataPaths) {
    const bool is_faultless = transport.has_faults() && path != DataPath::kTcp;
    remote.paths[path].offer.problem =
        is_faultless ? "transport.faults is set" : WhyExcluded(config, path);
  }
  if (absl::Status opened = OpenUcxPaths(UcxOptionsOf(config, data_ip), &remote); !opened.ok()) {
    return opened;
  }
  PathOffer& tcp = remote.paths[DataPath::kTcp].offer;
  if (config.has_tls() && !transport.insecure_tcp_weights() && tcp.problem.empty()) {
    tcp = {"it is not encrypted (--insecure-tcp-weights allows that)"};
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
