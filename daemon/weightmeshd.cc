// weightmeshd: reads the configuration, starts a node, waits for a signal, and stops the node.
#include "daemon/weightmeshd.h"

#include <malloc.h>
#include <pthread.h>
#include <signal.h>
#include <spdlog/spdlog.h>
#include <unistd.h>

#include <atomic>
#include <cerrno>
#include <cstdio>
#include <cstdlib>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "absl/strings/str_cat.h"
#include "absl/synchronization/mutex.h"
#include "daemon/control/access/plaintext.h"
#include "daemon/control/base/address.h"
#include "daemon/control/channel/grpc_log.h"
#include "daemon/control/channel/tls_channel.h"
#include "daemon/control/tls/certificate.h"
#include "daemon/control/tls/own_certificate.h"
#include "daemon/mem/arena_budget.h"
#include "daemon/runtime/config/command_line.h"
#include "daemon/runtime/config/config.h"
#include "daemon/runtime/config/config_file.h"
#include "daemon/runtime/config/own_address.h"
#include "daemon/runtime/launcher_link.h"
#include "daemon/runtime/log/log.h"
#include "daemon/runtime/node.h"
#include "daemon/runtime/notify.h"
#include "daemon/runtime/port_guard.h"
#include "daemon/runtime/remote_transport.h"
#include "daemon/runtime/seed_resolver.h"
#include "daemon/runtime/state/created_files.h"
#include "daemon/runtime/state/members_file.h"
#include "daemon/runtime/state/members_keeper.h"
#include "daemon/runtime/state/state.h"
#include "daemon/runtime/surroundings/failure.h"
#include "daemon/runtime/surroundings/inherited.h"
#include "daemon/transport/ucx/guards/contain_ucx.h"
#include "daemon/transport/ucx/network_device.h"

namespace weightmesh {
namespace {

// The longest time that Node::Stop takes, with some room.
constexpr absl::Duration kStopLimit = absl::Seconds(15);
constexpr size_t kThreadStackBytes = size_t{8} << 20;

int Fail(const absl::Status& status, int exit_code) {
  const absl::Status told = exit_code == kExitFailed ? NoteFailure(status) : status;
  std::fprintf(stderr, "weightmeshd: %s\n", std::string(told.message()).c_str());
  return exit_code;
}

// The only place that reads the environment, except for UCX's settings.
std::string Environment(const char* name) {
  const char* value = std::getenv(name);
  return value == nullptr ? "" : value;
}

// Blocks the daemon's signals in all threads, so that only WaitForEnd receives them.
sigset_t BlockSignals() {
  sigset_t signals;
  sigemptyset(&signals);
  sigaddset(&signals, SIGINT);
  sigaddset(&signals, SIGTERM);
  sigaddset(&signals, SIGHUP);
  sigaddset(&signals, SIGRTMIN);
  pthread_sigmask(SIG_BLOCK, &signals, nullptr);
  signal(SIGPIPE, SIG_IGN);
  signal(SIGUSR1, SIG_IGN);  // Slurm warns all processes of a job with these
  signal(SIGUSR2, SIG_IGN);
  signal(SIGXFSZ, SIG_IGN);  // a write beyond the file size limit then returns an error
  return signals;
}

// Ends one WaitForEnd. Any thread.
void SignalEnd() { kill(getpid(), SIGRTMIN); }

// Returns the signal that ends the daemon, or 0 after `limit`. SIGHUP does not end it, but opens
// the log file again.
int WaitForEnd(const sigset_t& signals, absl::Duration limit = absl::InfiniteDuration()) {
  const timespec time = absl::ToTimespec(limit);
  while (true) {
    const int signal_number = limit == absl::InfiniteDuration()
                                  ? sigwaitinfo(&signals, nullptr)
                                  : sigtimedwait(&signals, nullptr, &time);
    if (signal_number > 0 && signal_number != SIGHUP) return signal_number;
    if (signal_number < 0 && errno == EAGAIN) return 0;
    if (signal_number < 0) continue;  // interrupted
    const absl::Status opened = ReopenLog(spdlog::default_logger_raw());
    if (!opened.ok()) spdlog::warn("SIGHUP: {}", std::string(opened.message()));
  }
}

// The members in the state directory; none if the file is damaged, since the daemon can start
// without it.
std::vector<LastMember> LastMembersIn(const std::string& state_directory) {
  absl::StatusOr<std::vector<LastMember>> members = ReadMembers(state_directory);
  if (members.ok()) return *std::move(members);
  spdlog::warn("{}; the daemon ignores the file, and replaces it when it knows other daemons",
               std::string(members.status().message()));
  return {};
}

bool IsOwnAddress(const std::string& ip) { return NetworkDevicesOf(ip).ok(); }

// Looks up the host names in this daemon's own addresses.
absl::StatusOr<OwnAddresses> LookUpOwnAddresses(const v1::DaemonConfig& config) {
  absl::StatusOr<OwnAddresses> own = FindOwnAddresses(config, HostNames{LookUpHost, IsOwnAddress});
  if (own.ok() && !own->warning.empty()) spdlog::warn("{}", own->warning);
  return own;
}

// Waits until the network devices can carry data. Cancelled: a signal has ended the wait.
absl::Status AwaitNetwork(const v1::DaemonConfig& config, const std::string& data_ip,
                          const std::string& address, const sigset_t& signals,
                          const NodeOptions::ReportWaiting& report_waiting, Notifier* notifier) {
  constexpr absl::Duration kPause = absl::Milliseconds(100);
  constexpr int kPausesPerNotification = 100;
  std::string logged;
  for (int pauses = 0;; ++pauses) {
    const absl::StatusOr<std::string> awaited =
        WhyTransportMustWait(config, data_ip, pauses * kPause);
    if (!awaited.ok()) return awaited.status();
    if (awaited->empty()) {
      if (pauses == 0) return absl::OkStatus();
      spdlog::info("the network is ready after {}", absl::FormatDuration(pauses * kPause));
      notifier->Starting("starts").IgnoreError();
      return absl::OkStatus();
    }
    if (*awaited != logged) {
      logged = *awaited;
      spdlog::warn("{}: the daemon waits for that, and will then serve at {}", logged, address);
    }
    report_waiting(absl::StrCat("the daemon is not ready yet, and waits: ", logged,
                                "; look at the cable, or name another device (--device)"));
    if (pauses % kPausesPerNotification == 0) {
      notifier->Starting(absl::StrCat("waits: ", logged)).IgnoreError();
    }
    if (WaitForEnd(signals, kPause) != 0) return absl::CancelledError("a signal");
  }
}

absl::StatusOr<RemotePaths> OpenTransport(const v1::DaemonConfig& config,
                                          const std::string& data_ip, FaultInjector inject_faults) {
  absl::StatusOr<RemotePaths> remote = MakeRemotePaths(config, data_ip);
  if (remote.ok() && config.transport().has_faults()) {
    std::unique_ptr<Transport>& only = remote->paths[DataPath::kTcp].transport;
    only = inject_faults(config.transport().faults(), std::move(only));
  }
  return remote;
}

// For --check, which does not wait: logs what the daemon would wait for, and continues without it.
absl::StatusOr<RemotePaths> CheckTransport(v1::DaemonConfig config, const std::string& data_ip,
                                           FaultInjector inject_faults) {
  const absl::StatusOr<std::string> awaited =
      WhyTransportMustWait(config, data_ip, absl::ZeroDuration());
  if (!awaited.ok()) return awaited.status();
  if (!awaited->empty()) {
    spdlog::warn("{}: the daemon would wait for that", *awaited);
    config.mutable_transport()->set_kind("loopback");
  }
  return OpenTransport(config, data_ip, inject_faults);
}

void LogStart(const v1::DaemonConfig& config, NodeId node_id, const std::string& address,
              const std::string& http_address, const std::string& data_port,
              const OwnCertificate* certificate) {
  spdlog::info("node {} serves at {}; trainers attach at {}", node_id.ToString(), address,
               config.attach_socket());
  if (!http_address.empty()) spdlog::info("http://{} shows the mesh", http_address);
  if (!data_port.empty() && !IsLoopbackHost(ParseHostPort(address)->host)) {
    spdlog::info(
        "segments arrive at {}, or more slowly at the control port if that one is closed{}",
        data_port,
        config.transport().data_ports().empty()
            ? "; it changes at each start, unless transport.data_ports names it"
            : "");
  }
  if (certificate != nullptr) {
    const std::shared_ptr<const TlsMaterial> own = certificate->Get();
    spdlog::info("TLS: this daemon is {}; its certificate is valid until {}",
                 Describe(own->identity), FormatDate(own->valid_until));
  }
  if (config.insecure_plaintext()) {
    spdlog::warn(
        "insecure_plaintext: control traffic is neither encrypted nor authenticated; anyone who "
        "can reach {} can read and control this mesh",
        address);
  }
}

// The certificate that `config` names; null if it names none.
absl::StatusOr<std::shared_ptr<OwnCertificate>> OpenCertificate(const v1::DaemonConfig& config,
                                                                NodeId node_id) {
  if (!config.has_tls()) return nullptr;
  const v1::TlsConfig& tls = config.tls();
  if (!tls.token_file().empty())
    return OwnCertificate::OfToken(tls.token_file(), node_id.ToString());
  auto own =
      OwnCertificate::Open({tls.certificate_file(), tls.private_key_file(), tls.authority_file()});
  if (!own.ok() || (*own)->Get()->identity.role == Role::kPeer) return own;
  return absl::InvalidArgumentError(absl::StrCat("the certificate ", tls.certificate_file(),
                                                 " is of ", Describe((*own)->Get()->identity),
                                                 "; a daemon needs one of a peer"));
}

// A proxy gets no plaintext. A wrong variable is no error, because the proxy may not be needed.
Proxy ProxyFor(const v1::DaemonConfig& config) {
  if (!config.has_tls()) return {};
  const absl::StatusOr<Proxy> proxy = FindProxy(Environment);
  if (!proxy.ok()) spdlog::info("{}", std::string(proxy.status().message()));
  return proxy.value_or(Proxy{});
}

// Waits like WaitForEnd, and meanwhile returns free memory to the kernel. gRPC buffers a whole
// request in small blocks before it checks the size. When it frees those, glibc by itself returns
// none that lie below a block that is still in use.
int TrimMemoryUntilEnd(const sigset_t& signals) {
  // A shorter interval makes the kernel clear more pages that the next messages need again.
  constexpr absl::Duration kTrimInterval = absl::Seconds(5);
  while (true) {
    if (const int signal_number = WaitForEnd(signals, kTrimInterval)) return signal_number;
    malloc_trim(0);
  }
}

// Waits for a signal, and stops the node.
void AwaitEnd(Node* node, const v1::DaemonConfig& config, const std::atomic<bool>& drains,
              const sigset_t& signals, Notifier* notifier) {
  if (absl::Status told = notifier->Ready(node->address()); !told.ok()) {
    spdlog::warn("{}", std::string(told.message()));
  }
  const int first = TrimMemoryUntilEnd(signals);
  const auto deadline = absl::Milliseconds(static_cast<int64_t>(config.drain_deadline_ms()));
  notifier->Stopping(kStopLimit + (drains ? deadline : absl::ZeroDuration())).IgnoreError();
  if (drains) {
    const bool is_ordered = first == SIGRTMIN;
    spdlog::info("{}: the replicas leave within {}{}{}",
                 is_ordered ? "the launch ends" : absl::StrCat("signal ", first),
                 absl::FormatDuration(deadline),
                 config.drain_follows_progress() ? " of their last transfer" : "",
                 is_ordered ? "" : "; another signal ends the daemon at once");
    node->Drain(deadline, SignalEnd);
    WaitForEnd(signals);
  }
  node->Stop();
}

// Starts the daemon and runs it until a signal. Everything that can fail comes before Node::Serve,
// and `check` ends there.
absl::Status Run(v1::DaemonConfig config, bool check, const Launch& launch, const sigset_t& signals,
                 FaultInjector inject_faults) {
  const absl::StatusOr<std::unique_ptr<StateDirectory>> state =
      StateDirectory::Open(config.state_directory());
  if (!state.ok()) return state.status();
  const absl::StatusOr<OwnAddresses> own = LookUpOwnAddresses(config);
  if (!own.ok()) return own.status();
  config.set_listen_address(own->listen);
  config.set_advertise_address(own->advertise);
  if (absl::Status allowed = CheckPlaintext(config); !allowed.ok()) return allowed;
  if (absl::Status guarded = GuardPorts(config); !guarded.ok()) return guarded;
  const auto certificate = OpenCertificate(config, (*state)->node_id());
  if (!certificate.ok()) return certificate.status();
  Notifier notifier(Environment("NOTIFY_SOCKET"));
  NodeOptions options;
  options.certificate = *certificate;
  options.config = config;
  options.node_id = (*state)->node_id();
  options.version = WEIGHTMESH_VERSION;
  options.is_translated = own->is_translated;
  options.is_own = IsOwnAddress;
  options.proxy = ProxyFor(config);
  options.launch = launch;
  options.on_job = LauncherLink::Send;
  std::string data_port;
  options.open_transport =
      [&](const std::string& address,
          const NodeOptions::ReportWaiting& report_waiting) -> absl::StatusOr<RemotePaths> {
    if (check) return CheckTransport(config, own->data_ip, inject_faults);
    const absl::Status ready =
        AwaitNetwork(config, own->data_ip, address, signals, report_waiting, &notifier);
    if (!ready.ok()) return ready;
    absl::StatusOr<RemotePaths> transport = OpenTransport(config, own->data_ip, inject_faults);
    if (!transport.ok()) return transport;
    for (const auto& [name, value] : transport->settings) {
      spdlog::info("transport: {}={}", name, value);
    }
    if (transport->paths[DataPath::kTcp].offer.problem.empty()) {
      data_port = transport->settings["data port"];
    }
    return transport;
  };
  MembersKeeper keeper((*state)->path());
  options.last_members = LastMembersIn((*state)->path());
  options.on_members = [&keeper](std::vector<LastMember> members) {
    keeper.Keep(std::move(members));
  };
  options.generation = (*state)->generation();
  options.on_generation = [&keeper](uint64_t generation) { keeper.KeepGeneration(generation); };
  std::string must_end;  // set on the core's thread, read after that has ended
  std::atomic<bool> drains{true};
  options.on_end = [&must_end, &drains](std::string reason) {
    must_end = std::move(reason);
    drains = false;
    SignalEnd();
  };
  options.on_alive = [&notifier] { notifier.Alive().IgnoreError(); };
  options.alive_interval =
      AliveInterval(Environment("WATCHDOG_USEC"), Environment("WATCHDOG_PID"), getpid());
  absl::StatusOr<std::unique_ptr<Node>> node = Node::Open(std::move(options));
  if (absl::IsCancelled(node.status())) return absl::OkStatus();
  if (!node.ok() || check) return node.status();

  (*node)->Serve();
  std::optional<LauncherLink> launcher;
  if (launch.machine != 0) {
    launcher.emplace([&node](Launch changed) { (*node)->ChangeLaunch(std::move(changed)); },
                     SignalEnd);
  }
  LogStart(config, (*state)->node_id(), (*node)->address(), (*node)->http_address(), data_port,
           certificate->get());
  AwaitEnd(node->get(), config, drains, signals, &notifier);
  return must_end.empty() ? absl::OkStatus() : absl::FailedPreconditionError(must_end);
}

// The first failure of a GPU is the one that explains the others.
void LogUcx(const char* line, bool gpu_failed) {
  static std::atomic<bool> told{false};
  if (!gpu_failed || told.exchange(true)) return spdlog::debug("UCX: {}", line);
  spdlog::error(
      "a GPU fails: UCX says {}; if it moves snapshots in GPU memory, it may end weightmeshd now; "
      "look at nvidia-smi and the kernel's log",
      line);
}

absl::Status FaultsNotBuiltIn(const std::string& config_file) {
  constexpr char kField[] = "transport.faults";
  return absl::InvalidArgumentError(
      absl::StrCat(PlaceOfField(config_file, kField), ": ", kField,
                   " is set, but fault injection is not built into this weightmeshd: only the "
                   "daemon of the tests has it; remove the setting"));
}

// Does the same as a start, up to the point where the daemon would serve, and removes the files
// that it has created.
int Check(const v1::DaemonConfig& config, const sigset_t& signals, FaultInjector inject_faults) {
  const CreatedFiles created(config);
  const absl::StatusOr<std::shared_ptr<spdlog::logger>> its_log = MakeLogger(config.log());
  if (!its_log.ok()) return Fail(its_log.status(), kExitFailed);
  v1::Log warnings;  // to standard error
  warnings.set_level(v1::Log::LEVEL_WARNING);
  spdlog::set_default_logger(*MakeLogger(warnings));
  const absl::Status done = Run(config, /*check=*/true, {}, signals, inject_faults);
  return done.ok() ? kExitGood : Fail(done, kExitFailed);
}

// glibc gives threads only 2 MiB of stack where `ulimit -s` is unlimited. That is too little for a
// long HTTP header, whose parser is recursive.
void SetThreadStack() {
  pthread_attr_t attributes;
  if (pthread_attr_init(&attributes) != 0) return;
  if (pthread_attr_setstacksize(&attributes, kThreadStackBytes) == 0) {
    pthread_setattr_default_np(&attributes);
  }
  pthread_attr_destroy(&attributes);
}

// gRPC allocates and frees each message of a stream. By default glibc gives that memory back to the
// kernel at once, which then clears every page of the next message.
void KeepFreedMessages() {
  mallopt(M_MMAP_THRESHOLD, 1 << 20);
  mallopt(M_TRIM_THRESHOLD, 8 << 20);
}

}  // namespace

int RunWeightmeshd(int argc, const char* const* argv, FaultInjector inject_faults) {
  ResetInherited();
  SetThreadStack();
  KeepFreedMessages();
  AllowOnlyTls13();
#ifdef NDEBUG
  // Debian builds Abseil for debugging: each lock that gRPC takes would search for deadlocks.
  absl::SetMutexDeadlockDetectionMode(absl::OnDeadlockCycle::kIgnore);
#endif
  sigset_t signals = BlockSignals();
  ContainUcx(LogUcx, [](const char* line) { spdlog::warn("UCX: {}", line); });
  const CommandLineResult parsed = ParseCommandLine(argc, argv, WEIGHTMESH_VERSION);
  if (parsed.exit_code.has_value()) {
    std::fputs(parsed.text.c_str(), *parsed.exit_code == kExitGood ? stdout : stderr);
    return *parsed.exit_code;
  }
  const absl::StatusOr<v1::DaemonConfig> config =
      ResolveConfig(parsed.flags, DefaultArenaLimit().bytes);
  if (!config.ok()) return Fail(config.status(), kExitUsage);
  if (config->transport().has_faults() && inject_faults == nullptr) {
    return Fail(FaultsNotBuiltIn(parsed.flags.config_file), kExitUsage);
  }
  if (parsed.flags.print_config) {
    std::fputs((ToTextproto(*config) + DerivedAsComments(*config)).c_str(), stdout);
  }
  SetGrpcLogSink([](const char* line) { spdlog::debug("gRPC: {}", line); });
  if (parsed.flags.print_config && !parsed.flags.check) return kExitGood;
  ExplainFailures(parsed.flags.check ? "" : config->attach_socket());
  if (absl::Status room = CheckRoomToStart(); !room.ok()) return Fail(room, kExitFailed);
  if (parsed.flags.check) return Check(*config, signals, inject_faults);

  absl::StatusOr<std::shared_ptr<spdlog::logger>> logger = MakeLogger(config->log());
  if (!logger.ok()) return Fail(logger.status(), kExitFailed);
  spdlog::set_default_logger(*logger);
  absl::StatusOr<Launch> launch = Launch{};
  if (parsed.flags.launched) {
    // A signal to all processes of a job is meant for the trainers. They need the daemon to save.
    sigdelset(&signals, SIGINT);
    sigdelset(&signals, SIGTERM);
    launch = LauncherLink::ReadFirst();
    if (!launch.ok()) return Fail(launch.status(), kExitUsage);
  }
  const absl::Status served = Run(*config, /*check=*/false, *launch, signals, inject_faults);
  if (!served.ok()) {
    spdlog::error("{}", std::string(served.message()));
    return Fail(served, kExitFailed);
  }
  spdlog::info("stopped");
  return kExitGood;
}

}  // namespace weightmesh
