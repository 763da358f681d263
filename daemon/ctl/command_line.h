// CommandLine: the command line of weightmeshctl, parsed.
#pragma once

#include <cstdint>
#include <string>
#include <variant>

#include "absl/time/time.h"
#include "daemon/control/tls/tls_files.h"
#include "daemon/ctl/new_certificates.h"

namespace weightmesh::ctl {

enum class Command {
  kStatus,
  kTopology,
  kStats,
  kLinks,
  kRuns,
  kSchedule,
  kConfig,
  kContact,
  kEvents,
  kTrace,
  kDrain,
  kCheckpoint,
  kStop,
  kEvict,
  kAdmit,
  kUndrain,
  kDoctor,
  kNewCertificates
};

struct CommandLine {
  Command command = Command::kTopology;
  std::string daemon;  // "host:port"
  TlsFiles tls;        // empty: a certificate from token_file, or else plaintext
  std::string token_file;
  bool json = false;
  absl::Duration timeout;  // of one call
  bool watch = false;
  absl::Duration interval;  // with watch: least time between two answers
  uint64_t looks_max = 0;   // with watch: end after this many answers; 0: never
  bool rounds = false;      // topology with watch and json: a new round number is an event, too

  std::string run;        // empty: all; schedule: the only one
  bool sources = false;   // stats
  bool segments = false;  // stats
  uint64_t round = 0;     // schedule; 0: the newest
  uint32_t segment = 0;   // schedule
  bool all_segments = false;
  absl::Duration trace_length;
  std::string output_file;    // trace
  uint64_t deadline_ms = 0;   // drain; 0: the daemon's default
  std::string machine;        // drain, evict, admit, undrain
  uint64_t wait_ms = 60000;   // the last three, checkpoint and stop
  bool at_next_save = false;  // stop
  NewCertificates new_certificates;
};

// Exit code of a process that has nothing to do.
struct ExitCode {
  int value = 0;
};

// Returns ExitCode 0 after printing help or the version, and 2 after printing a usage error to
// standard error. `default_daemon` is the value of --daemon if that is missing.
std::variant<CommandLine, ExitCode> ParseCommandLine(int argc, const char* const* argv,
                                                     const std::string& default_daemon);

}  // namespace weightmesh::ctl
