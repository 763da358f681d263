// CommandLine: the flags of weightmeshd, and how they override the configuration file. Any thread.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "proto/weightmesh/v1/daemon_config.pb.h"

namespace weightmesh {

// Exit codes of weightmeshd.
constexpr int kExitGood = 0;
constexpr int kExitFailed = 1;
constexpr int kExitUsage = 2;

// The given flags; nullopt or an empty list if a flag was not given. Meanings and units:
// daemon_config.proto.
struct CommandLine {
  std::string config_file;  // empty: none
  std::optional<std::string> listen_address;
  std::optional<std::string> advertise_address;
  std::vector<std::string> seeds;
  std::optional<std::string> state_directory;
  std::optional<std::string> attach_socket;
  std::optional<std::string> attach_group;
  std::optional<std::string> site;
  bool equal_shares = false;
  bool insecure_plaintext = false;
  std::optional<std::string> tls_folder;
  std::optional<std::string> token_file;
  std::optional<std::string> http_address;
  std::optional<std::string> http_group;
  bool insecure_http = false;
  std::optional<std::string> transport;
  std::vector<std::string> devices;
  std::optional<std::string> data_ports;
  std::vector<std::string> paths;
  bool trusted_fabric = false;
  bool insecure_tcp_weights = false;
  bool require_encryption = false;
  std::optional<uint32_t> relay_mbit_max;
  std::optional<v1::GpuSnapshots> gpu_snapshots;
  std::optional<v1::Log::Level> log_level;
  std::optional<v1::Log::Format> log_format;
  std::optional<std::string> log_file;
  std::optional<uint64_t> sync_interval_ms;
  std::optional<uint64_t> detection_target_ms;
  std::optional<uint64_t> drain_deadline_ms;
  bool print_config = false;  // print the effective configuration and exit
  bool check = false;         // check whether the daemon could start, and exit
  bool launched = false;      // runtime/launcher_link.h
};

// Flags to run with, or a text to print and an exit code.
struct CommandLineResult {
  CommandLine flags;
  std::optional<int> exit_code;  // set by --help, --version (kExitGood) and by faults (kExitUsage)
  std::string text;              // for standard output if kExitGood, else for standard error
};

// `version` is printed for --version.
CommandLineResult ParseCommandLine(int argc, const char* const* argv, absl::string_view version);

// Sets the fields for the given flags; a list replaces the whole list.
void ApplyFlags(const CommandLine& flags, v1::DaemonConfig* config);

// The effective, checked configuration: from the flags, else from the file, else the defaults.
// Errors as for LoadConfig and ValidateConfig; if the fault is in the file, the message begins with
// its place.
absl::StatusOr<v1::DaemonConfig> ResolveConfig(const CommandLine& flags,
                                               uint64_t arena_bytes_default = 0);

}  // namespace weightmesh
