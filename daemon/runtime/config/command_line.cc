// Parses the flags of weightmeshd, and combines them with the configuration file.
#include "daemon/runtime/config/command_line.h"

#include <CLI/CLI.hpp>
#include <map>
#include <sstream>

#include "absl/status/status.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/tls/tls_files.h"
#include "daemon/runtime/config/config.h"
#include "daemon/runtime/config/config_file.h"

namespace weightmesh {
namespace {

constexpr char kDescription[] =
    "weightmeshd: the daemon of a node in a weightmesh, which moves segments of models between\n"
    "training replicas. Flags override the configuration file, which overrides the defaults.";
constexpr char kFooter[] =
    "Examples\n"
    "  weightmeshd --config /etc/weightmesh/weightmeshd.textproto\n"
    "  weightmeshd --listen 127.0.0.1:0 --state-directory ./state --attach-socket ./attach.sock\n"
    "  weightmeshd --listen 10.0.0.2:7473 --seed 10.0.0.1:7473 --tls /etc/weightmesh/tls\n"
    "\n"
    "Signals: after SIGTERM or SIGINT the replicas leave their runs in order, then the daemon "
    "ends;\n"
    "a second signal ends it at once. SIGHUP opens the log file again, after log rotation.\n"
    "Exit codes: 0 ended in order, 1 failed (the last line on standard error says why), 2 usage.";

const std::map<std::string, v1::Log::Level>& Levels() {
  static const auto& levels =
      *new std::map<std::string, v1::Log::Level>{{"debug", v1::Log::LEVEL_DEBUG},
                                                 {"info", v1::Log::LEVEL_INFO},
                                                 {"warning", v1::Log::LEVEL_WARNING},
                                                 {"error", v1::Log::LEVEL_ERROR}};
  return levels;
}

const std::map<std::string, v1::Log::Format>& Formats() {
  static const auto& formats = *new std::map<std::string, v1::Log::Format>{
      {"text", v1::Log::FORMAT_TEXT}, {"json", v1::Log::FORMAT_JSON}};
  return formats;
}

const std::map<std::string, v1::GpuSnapshots>& GpuSnapshotsByName() {
  static const auto& names =
      *new std::map<std::string, v1::GpuSnapshots>{{"off", v1::GPU_SNAPSHOTS_OFF},
                                                   {"rdma", v1::GPU_SNAPSHOTS_RDMA},
                                                   {"any-network", v1::GPU_SNAPSHOTS_ANY_NETWORK}};
  return names;
}

// The flags whose words stand for values of an enum; empty: not given.
struct Words {
  std::string level;
  std::string format;
  std::string gpu_snapshots;
};

void AddOptions(CLI::App* app, CommandLine* flags, Words* words) {
  auto group = [&](CLI::Option* option, const char* name, const char* type) {
    option->group(name)->type_name(type);
    return option;
  };
  constexpr char kConfiguration[] = "Configuration";
  constexpr char kControl[] = "Control plane";
  constexpr char kNode[] = "This node";
  constexpr char kData[] = "Data plane";
  constexpr char kHttp[] = "HTTP";
  constexpr char kLog[] = "Log";

  group(app->add_option("--config", flags->config_file,
                        "DaemonConfig as textproto or JSON; every field is described in "
                        "proto/weightmesh/v1/daemon_config.proto"),
        kConfiguration, "FILE");
  app->add_flag("--print-config", flags->print_config,
                "Print the effective configuration as textproto, and exit")
      ->group(kConfiguration);
  app->add_flag("--check", flags->check,
                "Check whether the daemon could start now, here and as this user, and exit")
      ->group(kConfiguration);
  app->add_flag(
         "--launched", flags->launched,
         "For `weightmesh run`: take orders on standard input, and ignore SIGINT and SIGTERM")
      ->group(kConfiguration);

  group(app->add_option("--listen", flags->listen_address,
                        "Address of the control plane (gRPC); port 0: any free port "
                        "[127.0.0.1:7473]"),
        kControl, "HOST:PORT");
  group(app->add_option(
            "--advertise", flags->advertise_address,
            "Address that other daemons are told; behind NAT the outer one [the listen address]"),
        kControl, "HOST:PORT");
  group(app->add_option("--seed", flags->seeds,
                        "Control address of another daemon, or a host name with several addresses; "
                        "may be repeated; the daemon never stops trying them")
            ->allow_extra_args(false),
        kControl, "HOST:PORT");
  group(app->add_option("--tls", flags->tls_folder,
                        "Folder with certificate.pem, private_key.pem and authority.pem, as "
                        "`weightmeshctl certificates new` makes it: speak TLS, and accept only "
                        "callers with a certificate of this mesh [plaintext, on loopback only]"),
        kControl, "FOLDER");
  group(app->add_option("--token-file", flags->token_file,
                        "Instead of --tls: derive the certificate from the token in this file, "
                        "which all daemons of the mesh share (`weightmesh token` makes one)"),
        kControl, "FILE");
  app->add_flag("--insecure-plaintext", flags->insecure_plaintext,
                "Accept unencrypted, unauthenticated control traffic from every user and machine")
      ->group(kControl);
  group(app->add_option("--sync-interval-ms", flags->sync_interval_ms,
                        "Time between two syncs with each other daemon, 50 to 60000 [1000]")
            ->check(CLI::Range(int64_t{50}, int64_t{60000})),
        kControl, "MS");
  group(app->add_option("--detection-target-ms", flags->detection_target_ms,
                        "Median time until a mesh of 64 daemons knows that a daemon has died, 500 "
                        "to 60000; the same on all daemons [3000]")
            ->check(CLI::Range(int64_t{500}, int64_t{60000})),
        kControl, "MS");

  group(app->add_option("--http", flags->http_address,
                        "Address of the HTTP server, which shows the mesh to browsers and "
                        "Prometheus, or none [127.0.0.1:7475, if it is free]"),
        kHttp, "HOST:PORT");
  group(app->add_option("--http-group", flags->http_group,
                        "Members of this group may read the page and the metrics, besides those "
                        "who may attach [none]"),
        kHttp, "GROUP");
  app->add_flag("--insecure-http", flags->insecure_http,
                "Let everybody who reaches --http read the page and the metrics")
      ->group(kHttp);

  group(app->add_option("--site", flags->site,
                        "The same name on all machines that share a link to the others; a segment "
                        "then crosses that link once in a round [none]"),
        kNode, "NAME");
  app->add_flag(
         "--equal-shares", flags->equal_shares,
         "In runs with a replica here, machines on slow links take part in every exchange, too")
      ->group(kNode);
  group(app->add_option("--state-directory", flags->state_directory,
                        "Folder for node_id and the last known members; created if missing; one "
                        "for each daemon [/var/lib/weightmesh]"),
        kNode, "FOLDER");
  group(app->add_option("--attach-socket", flags->attach_socket,
                        "Unix socket for trainers, at most 107 bytes "
                        "[/run/weightmesh/attach.sock]"),
        kNode, "PATH");
  group(app->add_option("--attach-group", flags->attach_group,
                        "Members of this group may attach, besides the daemon's user and root "
                        "[none]"),
        kNode, "GROUP");

  group(app->add_option("--drain-deadline-ms", flags->drain_deadline_ms,
                        "How long SIGTERM waits at most until the replicas have left in order, 100 "
                        "to 3600000 [10000]")
            ->check(CLI::Range(int64_t{100}, int64_t{3'600'000})),
        kNode, "MS");

  group(app->add_option("--transport", flags->transport, "ucx, or loopback (for tests) [ucx]"),
        kData, "KIND");
  group(app->add_option("--device", flags->devices,
                        "Network device as UCX names it (eth0, mlx5_0:1); may be repeated [the "
                        "device of the control address]")
            ->allow_extra_args(false),
        kData, "NAME");
  group(app->add_option(
            "--data-ports", flags->data_ports,
            "TCP port of the path tcp, or a range, of which the daemon takes one [any free "
            "port]"),
        kData, "PORT[-PORT]");
  group(app->add_option("--paths", flags->paths,
                        "Paths that segments may take; each link takes the first that works of "
                        "rdma, tcp and stream (on the port of --listen) [all three]")
            ->delimiter(',')
            ->allow_extra_args(false),
        kData, "NAME[,NAME]");
  app->add_flag("--trusted-fabric", flags->trusted_fabric,
                "With TLS, allow RDMA, which is neither encrypted nor authenticated")
      ->group(kData);
  app->add_flag("--insecure-tcp-weights", flags->insecure_tcp_weights,
                "With TLS, allow both RDMA and the path tcp, which is not encrypted either")
      ->group(kData);
  app->add_flag("--require-encryption", flags->require_encryption,
                "Refuse to start unless segments are encrypted on every link")
      ->group(kData);
  group(app->add_option("--relay-mbit-max", flags->relay_mbit_max,
                        "Most that this daemon relays between daemons that cannot dial each other; "
                        "0: nothing [1000]")
            ->check(CLI::Range(int64_t{0}, int64_t{1'000'000})),
        kData, "MBIT");
  group(app->add_option("--gpu-snapshots", words->gpu_snapshots,
                        "Whether trainers may have their snapshots in GPU memory: off, rdma, or "
                        "any-network; takes 0.4 to 0.6 GiB of each GPU [off]")
            ->check(CLI::IsMember(GpuSnapshotsByName())),
        kData, "WHERE");

  group(app->add_option("--log-level", words->level, "debug, info, warning or error [info]")
            ->check(CLI::IsMember(Levels())),
        kLog, "LEVEL");
  group(app->add_option("--log-format", words->format, "text, or json (one object a line) [text]")
            ->check(CLI::IsMember(Formats())),
        kLog, "FORMAT");
  group(app->add_option("--log-file", flags->log_file, "File to append to [standard error]"), kLog,
        "FILE");
}

}  // namespace

CommandLineResult ParseCommandLine(int argc, const char* const* argv, absl::string_view version) {
  CommandLineResult result;
  CLI::App app(kDescription, "weightmeshd");
  app.footer(kFooter);
  app.set_version_flag("--version", "weightmeshd " + std::string(version))->group("Configuration");
  app.set_help_flag("-h,--help", "Print this text, and exit")->group("Configuration");
  app.get_formatter()->column_width(34);
  Words words;
  AddOptions(&app, &result.flags, &words);
  try {
    app.parse(argc, argv);
  } catch (const CLI::ParseError& error) {  // CLI11 throws this for --help, too
    std::ostringstream out, err;
    const bool good = app.exit(error, out, err) == 0;
    result.exit_code = good ? kExitGood : kExitUsage;
    result.text = good ? out.str() : "weightmeshd: " + err.str();
    return result;
  }
  if (!words.level.empty()) result.flags.log_level = Levels().at(words.level);
  if (!words.format.empty()) result.flags.log_format = Formats().at(words.format);
  if (!words.gpu_snapshots.empty()) {
    result.flags.gpu_snapshots = GpuSnapshotsByName().at(words.gpu_snapshots);
  }
  return result;
}

void ApplyFlags(const CommandLine& flags, v1::DaemonConfig* config) {
  if (flags.listen_address) config->set_listen_address(*flags.listen_address);
  if (flags.advertise_address) config->set_advertise_address(*flags.advertise_address);
  if (!flags.seeds.empty()) {
    config->mutable_seeds()->Assign(flags.seeds.begin(), flags.seeds.end());
  }
  if (flags.state_directory) config->set_state_directory(*flags.state_directory);
  if (flags.attach_socket) config->set_attach_socket(*flags.attach_socket);
  if (flags.attach_group) config->set_attach_group(*flags.attach_group);
  if (flags.site) config->set_site(*flags.site);
  if (flags.equal_shares) config->set_equal_shares(true);
  if (flags.insecure_plaintext) config->set_insecure_plaintext(true);
  if (flags.tls_folder || flags.token_file) config->clear_tls();
  if (flags.token_file) config->mutable_tls()->set_token_file(*flags.token_file);
  if (flags.tls_folder) {
    const TlsFiles files = TlsFilesIn(*flags.tls_folder);
    config->mutable_tls()->set_certificate_file(files.certificate);
    config->mutable_tls()->set_private_key_file(files.private_key);
    config->mutable_tls()->set_authority_file(files.authority);
  }
  if (flags.http_address) {
    config->set_http_address(*flags.http_address == "none" ? "" : *flags.http_address);
  }
  if (flags.http_group) config->set_http_group(*flags.http_group);
  if (flags.insecure_http) config->set_insecure_http(true);
  if (flags.transport) config->mutable_transport()->set_kind(*flags.transport);
  if (!flags.devices.empty()) {
    config->mutable_transport()->mutable_devices()->Assign(flags.devices.begin(),
                                                           flags.devices.end());
  }
  if (flags.data_ports) config->mutable_transport()->set_data_ports(*flags.data_ports);
  if (!flags.paths.empty()) {
    config->mutable_transport()->mutable_paths()->Assign(flags.paths.begin(), flags.paths.end());
  }
  if (flags.trusted_fabric) config->mutable_transport()->set_trusted_fabric(true);
  if (flags.insecure_tcp_weights) config->mutable_transport()->set_insecure_tcp_weights(true);
  if (flags.require_encryption) config->mutable_transport()->set_require_encryption(true);
  if (flags.relay_mbit_max) config->mutable_limits()->set_relay_mbit_max(*flags.relay_mbit_max);
  if (flags.gpu_snapshots) config->set_gpu_snapshots(*flags.gpu_snapshots);
  if (flags.log_level) config->mutable_log()->set_level(*flags.log_level);
  if (flags.log_format) config->mutable_log()->set_format(*flags.log_format);
  if (flags.log_file) config->mutable_log()->set_file(*flags.log_file);
  if (flags.sync_interval_ms) {
    config->mutable_membership()->set_sync_interval_ms(*flags.sync_interval_ms);
  }
  if (flags.drain_deadline_ms) config->set_drain_deadline_ms(*flags.drain_deadline_ms);
  if (flags.detection_target_ms) {
    config->mutable_membership()->set_detection_target_ms(*flags.detection_target_ms);
  }
}

namespace {

// Adds the place in the file to `status`, the fault of `effective`. Not if a flag has caused the
// fault: then the value in the file does not have it.
absl::Status WithPlace(const absl::Status& status, const std::string& file,
                       v1::DaemonConfig effective, v1::DaemonConfig in_the_file) {
  if (file.empty()) return status;
  const absl::string_view message = status.message();
  const absl::string_view path = message.substr(0, message.find_first_of(" :"));
  const auto* field = v1::DaemonConfig::descriptor()->FindFieldByName(
      std::string(path.substr(0, path.find_first_of(".["))));
  if (field == nullptr) return status;
  v1::DaemonConfig::GetReflection()->SwapFields(&effective, &in_the_file, {field});
  if (ValidateConfig(effective) != status) return status;
  const std::string place = PlaceOfField(file, path);
  if (place.empty()) return status;
  return absl::Status(status.code(), absl::StrCat(place, ": ", message));
}

}  // namespace

absl::StatusOr<v1::DaemonConfig> ResolveConfig(const CommandLine& flags,
                                               uint64_t arena_bytes_default) {
  v1::DaemonConfig config;
  if (!flags.config_file.empty()) {
    absl::StatusOr<v1::DaemonConfig> loaded = LoadConfig(flags.config_file);
    if (!loaded.ok()) return loaded.status();
    config = *std::move(loaded);
  }
  const v1::DaemonConfig in_the_file = config;
  ApplyFlags(flags, &config);
  config = ApplyDefaults(std::move(config), arena_bytes_default);
  const absl::Status status = ValidateConfig(config);
  if (status.ok()) return config;
  return WithPlace(status, flags.config_file, config,
                   ApplyDefaults(in_the_file, arena_bytes_default));
}

}  // namespace weightmesh
