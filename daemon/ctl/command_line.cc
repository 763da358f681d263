// Parses the command line by CLI11.
#include "daemon/ctl/command_line.h"

#include <CLI/CLI.hpp>
#include <cstdio>
#include <string>
#include <utility>
#include <vector>

#include "daemon/ctl/steer.h"

namespace weightmesh::ctl {
namespace {

constexpr int kUsageError = 2;
constexpr int64_t kWaitMaxMs = 3600000;

// What CLI11 writes into.
struct Raw {
  std::string output = "table";
  int64_t timeout_ms = 5000;
  int64_t interval_ms = 1000;
  double trace_seconds = 5;
  std::string tls_folder;
};

void AddTlsOptions(CLI::App* app, CommandLine* line, Raw* raw) {
  app->add_option("--tls", raw->tls_folder,
                  "For a daemon that speaks TLS: the folder with your certificate.pem, "
                  "private_key.pem and authority.pem")
      ->type_name("FOLDER")
      ->envname("WEIGHTMESH_TLS");
  app->add_option("--token-file", line->token_file,
                  "Instead of --tls, for a daemon whose certificate comes from a token: the file "
                  "with that token")
      ->type_name("FILE")
      ->envname("WEIGHTMESH_TOKEN_FILE");
  app->add_option("--certificate", line->tls.certificate, "Your certificate, if it is elsewhere")
      ->type_name("FILE")
      ->envname("WEIGHTMESH_CERTIFICATE");
  app->add_option("--key", line->tls.private_key, "Its private key, if it is elsewhere")
      ->type_name("FILE")
      ->envname("WEIGHTMESH_KEY");
  app->add_option("--authority", line->tls.authority,
                  "The authorities of the mesh, if they are elsewhere")
      ->type_name("FILE")
      ->envname("WEIGHTMESH_AUTHORITY");
}

// Returns false if a file is missing.
bool CompleteTlsFiles(const std::string& folder, TlsFiles* files) {
  if (!folder.empty()) {
    const TlsFiles in_folder = TlsFilesIn(folder);
    if (files->certificate.empty()) files->certificate = in_folder.certificate;
    if (files->private_key.empty()) files->private_key = in_folder.private_key;
    if (files->authority.empty()) files->authority = in_folder.authority;
  }
  return files->empty() ||
         (!files->certificate.empty() && !files->private_key.empty() && !files->authority.empty());
}

void AddGlobalOptions(CLI::App* app, CommandLine* line, Raw* raw) {
  app->set_version_flag("--version", std::string("weightmeshctl ") + WEIGHTMESH_VERSION);
  app->add_option("--daemon", line->daemon,
                  "Address of the daemon to ask; the variable WEIGHTMESH_DAEMON sets it, too")
      ->type_name("HOST:PORT")
      ->capture_default_str();
  app->add_option("--output", raw->output, "table for people, json for programs")
      ->check(CLI::IsMember({"table", "json"}))
      ->capture_default_str();
  app->add_option("--timeout-ms", raw->timeout_ms, "How long to wait for an answer")
      ->check(CLI::Range(int64_t{1}, int64_t{3600000}))
      ->capture_default_str();
  app->add_flag(
      "--watch", line->watch,
      "Show new answers until Ctrl-C. With JSON each answer is one line; for topology and stats "
      "it is a TopologyEvent or StatsEvent: the full state first, then changes");
  app->add_option("--interval-ms", raw->interval_ms, "With --watch: least time between two answers")
      ->check(CLI::Range(int64_t{10}, int64_t{3600000}))
      ->capture_default_str();
  app->add_option("--count", line->looks_max, "With --watch: end after this many answers; 0: never")
      ->check(CLI::NonNegativeNumber);
}

void AddRun(CLI::App* command, CommandLine* line, const char* meaning) {
  command->add_option("--run", line->run, meaning)->type_name("RUN_ID");
}

void AddNewCertificates(CLI::App* app, CommandLine* line) {
  CLI::App* const certificates =
      app->add_subcommand("certificates", "Certificates for TLS, if you have no authority yet");
  certificates->require_subcommand(1);
  CLI::App* const made = certificates->add_subcommand(
      "new",
      "Make certificates, and an authority if the folder has none. Each certificate gets a folder "
      "for --tls: FOLDER/peer/NAME, FOLDER/operator/NAME or FOLDER/viewer/NAME. One that is there "
      "already is renewed; the authority never is");
  made->callback([line] { line->command = Command::kNewCertificates; });
  NewCertificates& wanted = line->new_certificates;
  made->add_option("folder", wanted.folder, "Folder of the authority and all certificates")
      ->type_name("FOLDER")
      ->required();
  const auto add_names = [made](const char* option, std::vector<std::string>* names,
                                const char* meaning) {
    made->add_option(option, *names, meaning)->type_name("NAME")->allow_extra_args(false);
  };
  add_names("--peer", &wanted.peers, "A daemon: the name of its node; may be repeated");
  add_names("--operator", &wanted.operators, "Somebody who may also steer; may be repeated");
  add_names("--viewer", &wanted.viewers, "Somebody who may only look; may be repeated");
  made->add_option("--domain", wanted.domain, "Trust domain: the same one in the whole mesh")
      ->capture_default_str();
  made->add_option("--days", wanted.days, "How long the certificates are valid")
      ->check(CLI::Range(1, 3650))
      ->capture_default_str();
  made->add_flag("--any-date", wanted.any_date,
                 "With --secret-file: valid at any date, so that no clock matters");
  made->add_option("--secret-file", wanted.secret_file,
                   "File with a token of `weightmesh run`. It is the authority's key, so the "
                   "certificates belong to that job's mesh; the folder gets no authority")
      ->type_name("FILE")
      ->check([](const std::string& path) { return path.empty() ? "the name is empty" : ""; });
}

void AddTrace(CLI::App* trace, CommandLine* line, Raw* raw) {
  trace->add_option("--seconds", raw->trace_seconds, "How long to record")
      ->check(CLI::Range(0.1, 60.0))
      ->capture_default_str();
  line->output_file = "weightmesh.pftrace";
  trace->add_option("--output-file", line->output_file, "The file to write")
      ->type_name("FILE")
      ->capture_default_str();
}

void AddSteering(CLI::App* app, CommandLine* line) {
  const auto add = [app, line](const char* name, Command command, const char* description) {
    CLI::App* added = app->add_subcommand(name, description);
    added->callback([line, command] { line->command = command; });
    added
        ->add_option("--wait-ms", line->wait_ms,
                     "How long to wait for the result; the action goes on afterwards")
        ->check(CLI::Range(int64_t{1}, kWaitMaxMs))
        ->capture_default_str();
    return added;
  };
  const auto add_machine = [line](CLI::App* command) {
    return command
        ->add_option(
            "machine", line->machine,
            "A host name, an address, a node id or a replica's name, as `topology` shows them")
        ->type_name("MACHINE");
  };
  const char* const only_run = "The run; not needed when only one trains";
  AddRun(add("checkpoint", Command::kCheckpoint,
             "Make all trainers of a run write their checkpoints now"),
         line, only_run);
  CLI::App* const stop = add("stop", Command::kStop,
                             "Make all trainers of a run average their weights, save that model "
                             "and end. The result says from which step they resume");
  AddRun(stop, line, only_run);
  stop->add_flag("--at-next-save", line->at_next_save,
                 "Let a script that resumes from its own checkpoints train on until it has written "
                 "the next one. --wait-ms is then an hour by default");
  add_machine(add("evict", Command::kEvict,
                  "Make a machine leave the job, and keep it out until it is admitted"))
      ->required();
  add_machine(add("admit", Command::kAdmit, "Let an evicted machine join again"))->required();
  add_machine(add("undrain", Command::kUndrain,
                  "Let a drained daemon accept trainers again: that of MACHINE, or else this one"));
}

void AddCommands(CLI::App* app, CommandLine* line, Raw* raw) {
  const auto add = [app, line](const char* name, Command command, const char* description) {
    CLI::App* added = app->add_subcommand(name, description);
    added->callback([line, command] { line->command = command; });
    return added;
  };
  AddRun(add("status", Command::kStatus,
             "How far each run is, what limits it, and each machine's part"),
         line, "Only this run");
  CLI::App* topology = add("topology", Command::kTopology, "All daemons and replicas of the mesh");
  AddRun(topology, line, "Only this run's replicas");
  topology->add_flag("--rounds", line->rounds,
                     "With --watch and JSON: also report when only a round number has changed");
  CLI::App* stats = add("stats", Command::kStats,
                        "Rounds, pulls and consensus distance of this daemon's own replicas");
  AddRun(stats, line, "Only this run");
  stats->add_flag("--sources", line->sources, "Also a row for each replica that was pulled from");
  stats->add_flag("--segments", line->segments, "Also a row for each segment");
  add("links", Command::kLinks, "Network path, traffic and speed to each other daemon");
  add("runs", Command::kRuns, "Training jobs that this daemon knows");
  CLI::App* schedule =
      add("schedule", Command::kSchedule, "Which replica pulls from which other one in a round");
  AddRun(schedule, line, "The run; not needed when there is only one");
  schedule->add_option("--round", line->round, "The round; 0: the newest one")
      ->check(CLI::NonNegativeNumber);
  CLI::Option* one = schedule->add_option("--segment", line->segment, "The segment, from 0")
                         ->check(CLI::NonNegativeNumber);
  schedule
      ->add_flag("--all-segments", line->all_segments,
                 "All segments: a row for each replica, a column for each segment")
      ->excludes(one);
  add("config", Command::kConfig,
      "The daemon's effective configuration, and the times derived from it");
  add("events", Command::kEvents,
      "What this daemon saw happen in the mesh, and why: joins, deaths, departures");
  AddTrace(
      add("trace", Command::kTrace,
          "Record the rounds, pulls and transfers of all daemons on one time axis, in a file for "
          "https://ui.perfetto.dev"),
      line, raw);
  CLI::App* drain = add("drain", Command::kDrain,
                        "Make this daemon's replicas leave their runs in order, and wait until "
                        "they have. The daemon then accepts no trainer until `undrain`");
  drain
      ->add_option("machine", line->machine,
                   "Another machine to drain, as for evict. Its port must be reachable from here")
      ->type_name("MACHINE");
  drain
      ->add_option("--deadline-ms", line->deadline_ms,
                   "How long a trainer may need to reach its last round; 0: the daemon's "
                   "drain_deadline_ms")
      ->check(CLI::Range(int64_t{0}, int64_t{3600000}));
  AddSteering(app, line);
  add("doctor", Command::kDoctor,
      "Look for what usually goes wrong: ports, clocks, devices, limits of the machine. Pulls "
      "test data for 3 s. Exit code 0 only if all is well");
  AddNewCertificates(app, line);
  add("contact", Command::kContact, "For the launcher")->group("");  // not shown in the help
}

}  // namespace

std::variant<CommandLine, ExitCode> ParseCommandLine(int argc, const char* const* argv,
                                                     const std::string& default_daemon) {
  CommandLine line;
  line.daemon = default_daemon;
  Raw raw;
  CLI::App app("Shows a running mesh, steers its jobs, and examines and drains a daemon.");
  app.footer(
      "Examples:\n"
      "  weightmeshctl doctor\n"
      "  weightmeshctl status\n"
      "  weightmeshctl topology\n"
      "  weightmeshctl stats --watch\n"
      "  weightmeshctl topology --watch --output json\n"
      "  weightmeshctl events --watch\n"
      "  weightmeshctl trace --seconds 5\n"
      "  weightmeshctl schedule --run letters --round 7 --all-segments\n"
      "  weightmeshctl --daemon 10.0.0.2:7473 --output json links\n"
      "  weightmeshctl drain node-b\n"
      "  weightmeshctl checkpoint --run letters\n"
      "  weightmeshctl evict node-c\n"
      "  weightmeshctl --tls ./certificates/operator/me topology\n"
      "  weightmeshctl certificates new ./certificates --peer node-a --peer node-b --operator me\n"
      "Exit codes: 0 success, or Ctrl-C with --watch or trace; 1 the daemon refuses or does not "
      "answer, an action is not complete, or doctor has found a problem; 2 wrong usage.");
  app.require_subcommand(1);
  app.fallthrough();  // options of all commands may also follow the command
  AddGlobalOptions(&app, &line, &raw);
  AddTlsOptions(&app, &line, &raw);
  AddCommands(&app, &line, &raw);
  try {
    app.parse(argc, argv);
  } catch (const CLI::ParseError& error) {
    return ExitCode{app.exit(error) == 0 ? 0 : kUsageError};
  }
  if (line.watch && (line.command == Command::kDrain || line.command == Command::kDoctor ||
                     line.command == Command::kTrace)) {
    std::fputs("weightmeshctl: drain, doctor and trace end by themselves; leave out --watch\n",
               stderr);
    return ExitCode{kUsageError};
  }
  if (line.watch && IsSteering(line.command)) {
    std::fputs("weightmeshctl: an action on a job ends by itself; leave out --watch\n", stderr);
    return ExitCode{kUsageError};
  }
  if (line.at_next_save && app.get_subcommand("stop")->count("--wait-ms") == 0) {
    line.wait_ms = kWaitMaxMs;
  }
  line.json = raw.output == "json";
  if (line.command == Command::kNewCertificates && (line.watch || line.json)) {
    std::fputs("weightmeshctl: certificates new has neither --watch nor --output json\n", stderr);
    return ExitCode{kUsageError};
  }
  if (line.command == Command::kTrace && line.json) {
    std::fputs("weightmeshctl: trace has no --output json; --output-file names its file\n", stderr);
    return ExitCode{kUsageError};
  }
  if (!CompleteTlsFiles(raw.tls_folder, &line.tls)) {
    std::fputs(
        "weightmeshctl: TLS needs --certificate, --key and --authority, or --tls FOLDER for all "
        "three\n",
        stderr);
    return ExitCode{kUsageError};
  }
  line.timeout = absl::Milliseconds(raw.timeout_ms);
  line.interval = absl::Milliseconds(raw.interval_ms);
  line.trace_length = absl::Seconds(raw.trace_seconds);
  return line;
}

}  // namespace weightmesh::ctl
