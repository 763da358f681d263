// Defaults and ranges of DaemonConfig, as described in daemon_config.proto.
#include "daemon/runtime/config/config.h"

#include <google/protobuf/text_format.h>

#include <algorithm>
#include <utility>

#include "absl/status/statusor.h"
#include "absl/strings/ascii.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/access/plaintext.h"
#include "daemon/control/base/address.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/core/mesh/membership.h"
#include "daemon/core/mesh/swim/swim_policy.h"
#include "daemon/core/messages/data_path.h"
#include "daemon/core/messages/sync_message.h"
#include "daemon/transport/port_range.h"

namespace weightmesh {
namespace {

constexpr char kListenAddressDefault[] = "127.0.0.1:7473";
constexpr char kStateDirectoryDefault[] = "/var/lib/weightmesh";
constexpr char kAttachSocketDefault[] = "/run/weightmesh/attach.sock";
constexpr char kTransportDefault[] = "ucx";
constexpr size_t kAttachSocketBytesMax = 107;  // the size of sun_path without the final zero
constexpr int kSeedsMax = 4096;
constexpr int kDevicesMax = 64;
constexpr uint64_t kSyncIntervalDefaultMs = 1000;
constexpr uint64_t kDetectionTargetDefaultMs = 3000;
constexpr uint64_t kDrainDeadlineDefaultMs = 10'000;
static_assert(swim::kDetectionTargetDefault == absl::Milliseconds(kDetectionTargetDefaultMs));

// A number of the configuration; 0 in the file means its default.
struct Number {
  const char* field;
  uint64_t value;
  uint64_t default_value;
  uint64_t min;
  uint64_t max;
};

constexpr uint32_t kRunsDefault = 64;
constexpr uint32_t kReplicasDefault = 64;
constexpr uint32_t kSegmentsDefault = 4096;
constexpr uint32_t kNodesDefault = 4096;
constexpr uint32_t kSendsPerPeerDefault = 2;
constexpr uint32_t kWatchersDefault = 256;
constexpr uint32_t kRelayMbitDefault = 1000;
constexpr uint64_t kArenaBytesMin = uint64_t{1} << 20;

absl::Status CheckNumber(const Number& number) {
  if (number.value >= number.min && number.value <= number.max) return absl::OkStatus();
  return absl::InvalidArgumentError(absl::StrCat(number.field, " is ", number.value,
                                                 "; allowed: ", number.min, " to ", number.max,
                                                 " (default ", number.default_value, ")"));
}

absl::Status CheckNumbers(const v1::DaemonConfig& config) {
  const v1::Limits& limits = config.limits();
  const Number numbers[] = {
      {"limits.runs_max", limits.runs_max(), kRunsDefault, 1, 1024},
      {"limits.replicas_max", limits.replicas_max(), kReplicasDefault, 1, 1024},
      {"limits.segments_max", limits.segments_max(), kSegmentsDefault, 1, 65536},
      {"limits.nodes_max", limits.nodes_max(), kNodesDefault, 1, 4096},
      {"limits.sends_per_peer_max", limits.sends_per_peer_max(), kSendsPerPeerDefault, 1, 64},
      {"limits.watchers_max", limits.watchers_max(), kWatchersDefault, 1, 4096},
      {"limits.relay_mbit_max", limits.relay_mbit_max(), kRelayMbitDefault, 0, 1'000'000},
      {"membership.sync_interval_ms", config.membership().sync_interval_ms(),
       kSyncIntervalDefaultMs, 50, 60000},
      {"membership.detection_target_ms", config.membership().detection_target_ms(),
       kDetectionTargetDefaultMs, 500, 60000},
      {"drain_deadline_ms", config.drain_deadline_ms(), kDrainDeadlineDefaultMs, 100, 3'600'000},
  };
  for (const Number& number : numbers) {
    if (absl::Status status = CheckNumber(number); !status.ok()) return status;
  }
  if (limits.arena_bytes_max() != 0 && limits.arena_bytes_max() < kArenaBytesMin) {
    return absl::InvalidArgumentError(absl::StrCat(
        "limits.arena_bytes_max is ", limits.arena_bytes_max(), "; allowed: ", kArenaBytesMin,
        " (1 MiB) or more (default: half of the memory)"));
  }
  return absl::OkStatus();
}

// Checks an address to which other daemons connect.
absl::Status CheckReachable(absl::string_view field, const std::string& address) {
  const absl::StatusOr<HostPort> parsed = ParseHostPort(address);
  if (!parsed.ok()) {
    return absl::InvalidArgumentError(absl::StrCat(field, ": ", parsed.status().message()));
  }
  if (parsed->port == 0) {
    return absl::InvalidArgumentError(
        absl::StrCat(field, " is \"", address, "\"; the port must be 1 to 65535"));
  }
  return absl::OkStatus();
}

absl::Status CheckAddresses(const v1::DaemonConfig& config) {
  const absl::StatusOr<HostPort> listen = ParseHostPort(config.listen_address());
  if (!listen.ok()) {
    return absl::InvalidArgumentError(absl::StrCat("listen_address: ", listen.status().message()));
  }
  if (!config.advertise_address().empty()) {
    absl::Status status = CheckReachable("advertise_address", config.advertise_address());
    if (!status.ok()) return status;
    if (IsWildcardHost(ParseHostPort(config.advertise_address())->host)) {
      return absl::InvalidArgumentError(absl::StrCat(
          "advertise_address is \"", config.advertise_address(),
          "\", which no other daemon can connect to; give this node's own address or host name"));
    }
  } else if (IsWildcardHost(listen->host)) {
    return absl::InvalidArgumentError(absl::StrCat(
        "listen_address is \"", config.listen_address(),
        "\" (every interface), so peers cannot be told where to connect; set advertise_address to "
        "this node's own address or host name"));
  }
  if (config.seeds_size() > kSeedsMax) {
    return absl::InvalidArgumentError(
        absl::StrCat("seeds has ", config.seeds_size(), " entries; allowed: 0 to ", kSeedsMax));
  }
  for (int i = 0; i < config.seeds_size(); ++i) {
    absl::Status status = CheckReachable(absl::StrCat("seeds[", i, "]"), config.seeds(i));
    if (!status.ok()) return status;
  }
  // A host name may stand for loopback, so it is checked later, when the start has looked it up.
  return IsNumericHost(listen->host) ? CheckPlaintext(config) : absl::OkStatus();
}

absl::Status CheckHttp(const v1::DaemonConfig& config) {
  if (config.insecure_http() && !config.has_http_address()) {
    return absl::InvalidArgumentError(
        "insecure_http lets everybody read who reaches http_address; set that, too, "
        "such as \"0.0.0.0:7475\"");
  }
  if (config.http_address().empty()) return absl::OkStatus();
  const absl::StatusOr<HostPort> http = ParseHostPort(config.http_address());
  if (!http.ok()) {
    return absl::InvalidArgumentError(absl::StrCat("http_address: ", http.status().message()));
  }
  const HostPort listen = *ParseHostPort(config.listen_address());
  if (http->port != 0 && http->port == listen.port && http->host == listen.host) {
    return absl::InvalidArgumentError(absl::StrCat(
        "http_address is \"", config.http_address(),
        "\", as is listen_address; HTTP needs another port (default ", kHttpAddressDefault, ")"));
  }
  return absl::OkStatus();
}

absl::Status CheckPath(absl::string_view field, const std::string& path) {
  if (path.find('\0') == std::string::npos) return absl::OkStatus();
  return absl::InvalidArgumentError(absl::StrCat(field, " contains a zero byte"));
}

absl::Status CheckPaths(const v1::DaemonConfig& config) {
  for (absl::Status status :
       {CheckPath("state_directory", config.state_directory()),
        CheckPath("attach_socket", config.attach_socket()),
        CheckPath("attach_group", config.attach_group()),
        CheckPath("http_group", config.http_group()), CheckPath("log.file", config.log().file())}) {
    if (!status.ok()) return status;
  }
  if (config.attach_socket().size() > kAttachSocketBytesMax) {
    return absl::InvalidArgumentError(
        absl::StrCat("attach_socket is ", config.attach_socket().size(), " bytes long (\"",
                     config.attach_socket(), "\"); a Unix socket's path has at most ",
                     kAttachSocketBytesMax, "; use a shorter folder"));
  }
  return absl::OkStatus();
}

absl::Status CheckTls(const v1::DaemonConfig& config) {
  if (!config.has_tls()) return absl::OkStatus();
  if (config.insecure_plaintext()) {
    return absl::InvalidArgumentError(
        "insecure_plaintext is true, but tls gives the daemon a certificate; remove one of them");
  }
  const std::pair<const char*, const std::string&> files[] = {
      {"tls.certificate_file", config.tls().certificate_file()},
      {"tls.private_key_file", config.tls().private_key_file()},
      {"tls.authority_file", config.tls().authority_file()}};
  const bool has_token = !config.tls().token_file().empty();
  for (const auto& [field, path] : files) {
    if (has_token && !path.empty()) {
      return absl::InvalidArgumentError(
          absl::StrCat("tls.token_file is set, as is ", field,
                       "; give either a token (--token-file) or a certificate (--tls)"));
    }
    if (!has_token && path.empty()) {
      return absl::InvalidArgumentError(absl::StrCat(
          field,
          " is missing; tls needs a certificate, its key and an authority, or a token_file"));
    }
    if (absl::Status status = CheckPath(field, path); !status.ok()) return status;
  }
  return CheckPath("tls.token_file", config.tls().token_file());
}

absl::Status CheckTransport(const v1::TransportConfig& transport) {
  if (transport.kind() != "ucx" && transport.kind() != "loopback") {
    return absl::InvalidArgumentError(absl::StrCat("transport.kind is \"", transport.kind(),
                                                   "\"; allowed: ucx, loopback (default ucx)"));
  }
  if (transport.devices_size() > kDevicesMax) {
    return absl::InvalidArgumentError(absl::StrCat("transport.devices has ",
                                                   transport.devices_size(),
                                                   " entries; allowed: 0 to ", kDevicesMax));
  }
  for (int i = 0; i < transport.devices_size(); ++i) {
    const std::string& device = transport.devices(i);
    if (!device.empty() && device.find_first_of(", \t\n") == std::string::npos) continue;
    return absl::InvalidArgumentError(
        absl::StrCat("transport.devices[", i, "] is \"", device,
                     "\"; one device each, as \"eth0\" or \"mlx5_0:1\""));
  }
  return absl::OkStatus();
}

absl::Status CheckDataPaths(const v1::DaemonConfig& config) {
  const v1::TransportConfig& transport = config.transport();
  for (int i = 0; i < transport.paths_size(); ++i) {
    if (PathNamed(transport.paths(i)).has_value()) continue;
    return absl::InvalidArgumentError(absl::StrCat(
        "transport.paths[", i, "] is \"", transport.paths(i), "\"; allowed: rdma, tcp, stream"));
  }
  if (!transport.require_encryption()) return absl::OkStatus();
  if (!config.has_tls()) {
    return absl::InvalidArgumentError(
        "transport.require_encryption is true, but the daemon has no certificate; give it one "
        "(tls, "
        "--tls)");
  }
  if (transport.insecure_tcp_weights() || transport.trusted_fabric()) {
    return absl::InvalidArgumentError(absl::StrCat(
        "transport.", transport.trusted_fabric() ? "trusted_fabric" : "insecure_tcp_weights",
        " is true, as is require_encryption; remove one of them"));
  }
  return absl::OkStatus();
}

absl::Status CheckDataPorts(const v1::DaemonConfig& config) {
  const std::string& text = config.transport().data_ports();
  if (text.empty()) return absl::OkStatus();
  const absl::StatusOr<PortRange> ports = ParsePortRange(text);
  if (!ports.ok()) {
    return absl::InvalidArgumentError(
        absl::StrCat("transport.data_ports: ", ports.status().message()));
  }
  const uint16_t control = ParseHostPort(config.listen_address())->port;
  if (ports->first != control || ports->last != control) return absl::OkStatus();
  return absl::InvalidArgumentError(absl::StrCat("transport.data_ports is \"", text,
                                                 "\", the port of listen_address; the data needs "
                                                 "another one"));
}

// The names that Kubernetes allows for a zone are valid. A flag in the place of a name is not.
absl::Status CheckSite(const std::string& site) {
  const auto is_allowed = [](char c) {
    return absl::ascii_isalnum(c) || c == '-' || c == '_' || c == '.';
  };
  if (site.empty() || (site.size() <= kSiteBytesMax && absl::ascii_isalnum(site[0]) &&
                       std::all_of(site.begin(), site.end(), is_allowed))) {
    return absl::OkStatus();
  }
  return absl::InvalidArgumentError(
      absl::StrCat("site is \"", CleanText(site, 2 * kSiteBytesMax),
                   "\"; allowed: a letter or digit, then also '-', '_' and '.', at most ",
                   kSiteBytesMax, " in all, as in \"eu-west-1a\""));
}

absl::Status CheckLog(const v1::Log& log) {
  if (!v1::Log::Level_IsValid(log.level())) {
    return absl::InvalidArgumentError(absl::StrCat(
        "log.level is ", static_cast<int>(log.level()),
        "; allowed: LEVEL_DEBUG, LEVEL_INFO, LEVEL_WARNING, LEVEL_ERROR (default LEVEL_INFO)"));
  }
  if (!v1::Log::Format_IsValid(log.format())) {
    return absl::InvalidArgumentError(
        absl::StrCat("log.format is ", static_cast<int>(log.format()),
                     "; allowed: FORMAT_TEXT, FORMAT_JSON (default FORMAT_TEXT)"));
  }
  return absl::OkStatus();
}

}  // namespace

v1::DaemonConfig ApplyDefaults(v1::DaemonConfig config, uint64_t arena_bytes_default) {
  if (config.listen_address().empty()) config.set_listen_address(kListenAddressDefault);
  if (config.state_directory().empty()) config.set_state_directory(kStateDirectoryDefault);
  if (config.attach_socket().empty()) config.set_attach_socket(kAttachSocketDefault);
  v1::Log& log = *config.mutable_log();
  if (log.level() == v1::Log::LEVEL_UNSPECIFIED) log.set_level(v1::Log::LEVEL_INFO);
  if (log.format() == v1::Log::FORMAT_UNSPECIFIED) log.set_format(v1::Log::FORMAT_TEXT);
  v1::Limits& limits = *config.mutable_limits();
  if (limits.runs_max() == 0) limits.set_runs_max(kRunsDefault);
  if (limits.replicas_max() == 0) limits.set_replicas_max(kReplicasDefault);
  if (limits.segments_max() == 0) limits.set_segments_max(kSegmentsDefault);
  if (limits.arena_bytes_max() == 0) limits.set_arena_bytes_max(arena_bytes_default);
  if (limits.nodes_max() == 0) limits.set_nodes_max(kNodesDefault);
  if (limits.sends_per_peer_max() == 0) limits.set_sends_per_peer_max(kSendsPerPeerDefault);
  if (limits.watchers_max() == 0) limits.set_watchers_max(kWatchersDefault);
  if (!limits.has_relay_mbit_max()) limits.set_relay_mbit_max(kRelayMbitDefault);
  v1::Membership& membership = *config.mutable_membership();
  if (membership.sync_interval_ms() == 0) membership.set_sync_interval_ms(kSyncIntervalDefaultMs);
  if (membership.detection_target_ms() == 0) {
    membership.set_detection_target_ms(kDetectionTargetDefaultMs);
  }
  if (config.drain_deadline_ms() == 0) {
    config.set_drain_deadline_ms(kDrainDeadlineDefaultMs);
    config.set_drain_follows_progress(true);
  }
  if (config.gpu_snapshots() == v1::GPU_SNAPSHOTS_UNSPECIFIED) {
    config.set_gpu_snapshots(v1::GPU_SNAPSHOTS_OFF);
  }
  if (config.transport().kind().empty()) config.mutable_transport()->set_kind(kTransportDefault);
  return config;
}

absl::Status ValidateConfig(const v1::DaemonConfig& config) {
  if (absl::Status status = CheckAddresses(config); !status.ok()) return status;
  if (absl::Status status = CheckHttp(config); !status.ok()) return status;
  if (absl::Status status = CheckPaths(config); !status.ok()) return status;
  if (absl::Status status = CheckTls(config); !status.ok()) return status;
  if (absl::Status status = CheckSite(config.site()); !status.ok()) return status;
  if (absl::Status status = CheckLog(config.log()); !status.ok()) return status;
  if (absl::Status status = CheckNumbers(config); !status.ok()) return status;
  if (!v1::GpuSnapshots_IsValid(config.gpu_snapshots())) {
    return absl::InvalidArgumentError(
        absl::StrCat("gpu_snapshots is ", static_cast<int>(config.gpu_snapshots()),
                     "; allowed: GPU_SNAPSHOTS_OFF, GPU_SNAPSHOTS_RDMA, GPU_SNAPSHOTS_ANY_NETWORK "
                     "(default GPU_SNAPSHOTS_OFF)"));
  }
  if (absl::Status status = CheckTransport(config.transport()); !status.ok()) return status;
  if (absl::Status status = CheckDataPaths(config); !status.ok()) return status;
  return CheckDataPorts(config);
}

std::string ToTextproto(const v1::DaemonConfig& config) {
  google::protobuf::TextFormat::Printer printer;
  printer.SetUseUtf8StringEscaping(true);
  std::string text;
  printer.PrintToString(config, &text);
  return text;
}

std::string DerivedAsComments(const v1::DaemonConfig& config) {
  const auto interval =
      absl::Milliseconds(static_cast<int64_t>(config.membership().sync_interval_ms()));
  const swim::SwimOptions detector = swim::OptionsFor(
      absl::Milliseconds(static_cast<int64_t>(config.membership().detection_target_ms())));
  const auto detection = [&](size_t daemons) {
    return absl::StrCat(absl::FormatDuration(absl::Trunc(swim::ExpectedDetection(detector, daemons),
                                                         absl::Milliseconds(10))),
                        " among ", daemons);
  };
  const std::string http =
      config.has_http_address()
          ? ""
          : absl::StrCat("# The HTTP server is at ", kHttpAddressDefault,
                         ", unless that port is in use; http_address sets it.\n");
  return absl::StrCat(http, "# Derived: a daemon that does not answer a sync within ",
                      absl::FormatDuration(SyncTimeout(interval)),
                      " is silent.\n# Each daemon probes another every ",
                      absl::FormatDuration(detector.probe_interval), ", which has ",
                      absl::FormatDuration(detector.probe_timeout),
                      " to answer; a death is known to half of the daemons within ", detection(8),
                      " and ", detection(64),
                      " daemons.\n# Each run derives its times from its round_deadline, and logs "
                      "them when it starts.\n");
}

}  // namespace weightmesh
