// Starts and stops the parts of a daemon, and passes each action of the core to the part that runs
// it.
#include "daemon/runtime/node.h"

#include <spdlog/spdlog.h>

#include <thread>
#include <utility>

#include "absl/time/clock.h"
#include "cuda/cuda_device.h"
#include "daemon/control/access/gatekeeper.h"
#include "daemon/control/access/refused_callers.h"
#include "daemon/control/base/address.h"
#include "daemon/control/peer/peer_client.h"
#include "daemon/control/server.h"
#include "daemon/runtime/attach/trainers.h"
#include "daemon/runtime/doctor/doctor.h"
#include "daemon/runtime/http_server.h"
#include "daemon/runtime/loop/core_loop.h"
#include "daemon/runtime/loop/heartbeat.h"
#include "daemon/runtime/loop/random.h"
#include "daemon/runtime/node_service.h"
#include "daemon/runtime/part_options.h"
#include "daemon/runtime/peer_calls.h"
#include "daemon/runtime/reach/path_check.h"
#include "daemon/runtime/seed_resolver.h"
#include "daemon/runtime/tls_watch.h"

namespace weightmesh {
namespace {

// How long open calls may still take when the daemon stops.
constexpr absl::Duration kShutdownGrace = absl::Milliseconds(500);

// Reports failures, and goes on without GPUs: most trainers need none.
absl::StatusOr<Gpus> OpenAllowedGpus(v1::GpuSnapshots allowed) {
  if (allowed == v1::GPU_SNAPSHOTS_OFF) {
    return absl::FailedPreconditionError(
        "weightmeshd does not allow them; start it with --gpu-snapshots rdma");
  }
  absl::StatusOr<Gpus> gpus = OpenGpus();
  if (!gpus.ok()) {
    spdlog::warn("no snapshots in GPU memory: {}", std::string(gpus.status().message()));
  }
  return gpus;
}

}  // namespace

class Node::Impl final : public ActionHandler {
 public:
  explicit Impl(NodeOptions options) : config_(std::move(options.config)) {
    self_.node_id = options.node_id;
    self_.session = SessionAt(absl::Now());
    self_.version = std::move(options.version);
    certificate_ = std::move(options.certificate);
    is_translated_ = options.is_translated;
    proxy_ = std::move(options.proxy);
    is_own_ = std::move(options.is_own);
    open_transport_ = std::move(options.open_transport);
    last_members_ = std::move(options.last_members);
    on_members_ = std::move(options.on_members);
    generation_ = options.generation;
    on_generation_ = std::move(options.on_generation);
    launch_ = std::move(options.launch);
    on_job_ = std::move(options.on_job);
    on_end_ = std::move(options.on_end);
    on_alive_ = std::move(options.on_alive);
    alive_interval_ = options.alive_interval;
  }
  ~Impl() override { Stop(); }

  // Each called once.
  absl::Status Open();
  void Serve();
  void Drain(absl::Duration deadline, std::function<void()> done) {
    const bool posted = executor_->Post([this, deadline, done] {
      on_drained_ = done;
      Feed(DrainRequested{deadline, /*leaves_mesh=*/true, config_.drain_follows_progress()});
    });
    if (!posted) done();  // the core has ended already
  }
  void ChangeLaunch(Launch launch) { PostEvent(LaunchChanged{std::move(launch)}); }
  void Stop();
  const std::string& address() const { return server_->address(); }
  std::string http_address() const { return http_ == nullptr ? "" : http_->address(); }

  void Handle(const Action& action) override {
    std::visit([this](const auto& a) { Run(a); }, action);
  }

 private:
  // Actions for the trainers.
  template <typename ActionType>
  void Run(const ActionType& action) {
    trainers_->Run(action);
  }
  // Actions for the data plane.
  void Run(const StartPull& action) {
    data_plane_->Pull(action.request, trainers_->MemoryOf(action));
  }
  void Run(const CancelPull& action) { data_plane_->Cancel(action.request_id); }
  void Run(const AnswerPull& action) { data_plane_->Answer(action.answer); }
  void Run(const StartSend& action) {
    data_plane_->Send(action.answer, trainers_->MemoryOf(action), action.send_id);
  }
  void Run(const CutLink& action) { data_plane_->Cut(action.node); }
  void Run(const ForgetNode& action);
  void Run(const ReleaseName& action);
  // Actions for the control plane.
  void Run(const Sync& action) { calls_->Run(action); }
  void Run(const Probe& action) { calls_->Run(action); }
  void Run(const Gossip& action) { calls_->Run(action); }
  void Run(const AnswerGossip& action) { service_->Answer(action); }
  void Run(const swim::IndirectProbe& action) { calls_->Run(action); }
  void Run(const swim::AnswerIndirectProbe& action) { service_->Answer(action); }
  void Run(const Connect& action) { calls_->Run(action); }
  void Run(const SendMemberMessage& action) { calls_->Run(action); }
  void Run(const AnswerSteer& action) { service_->Answer(action); }
  // Actions for the daemon itself.
  void Run(const KeepMembers& action) {
    if (on_members_) on_members_(action.members);
  }
  void Run(const KeepGeneration& action) {
    if (on_generation_) on_generation_(action.generation);
  }
  void Run(const NotifyLauncher& action) { on_job_(action.state); }
  void Run(const Drained&) {
    if (on_drained_) std::exchange(on_drained_, nullptr)();
  }
  void Run(const EndDaemon& action) {
    if (on_end_) on_end_(action.reason);
  }
  void Run(const Log& action);

  absl::Status OpenDataPlane(RemotePaths remote);
  absl::Status OpenRouter(StreamTransport* stream);
  absl::Status OpenDoctor();
  absl::Status StartHeartbeat();
  void FindSeeds();
  PeerClientOptions CallOptions();

  void Feed(const Event& event);
  // Logs a message of another thread.
  void PostLog(bool is_warning, std::string text) {
    executor_->Post([this, is_warning, text = std::move(text)] {
      Run(Log{is_warning ? LogLevel::kWarning : LogLevel::kInfo, text});
    });
  }
  // Feeds `event` on the core's thread, unless the node is stopping.
  void PostEvent(Event event) {
    executor_->Post([this, event = std::move(event)] { Feed(event); });
  }

  const v1::DaemonConfig config_;
  NodeInfo self_;
  std::shared_ptr<OwnCertificate> certificate_;  // null: plaintext
  std::shared_ptr<Gatekeeper> gatekeeper_;       // null: plaintext
  bool is_translated_ = false;
  Proxy proxy_;
  decltype(NodeOptions::is_own) is_own_;
  decltype(NodeOptions::open_transport) open_transport_;
  std::vector<LastMember> last_members_;
  std::function<void(std::vector<LastMember>)> on_members_;
  uint64_t generation_ = 0;  // at the start
  std::function<void(uint64_t)> on_generation_;
  Launch launch_;  // at the start
  std::function<void(const JobState&)> on_job_;
  std::function<void(std::string)> on_end_;
  std::function<void()> on_alive_;
  absl::Duration alive_interval_;
  std::function<void()> on_drained_;  // the `done` of Drain; used on the core's thread
  std::unique_ptr<SnapshotDevices> devices_;
  std::unique_ptr<Executor> executor_;
  std::unique_ptr<DataPlane> data_plane_;
  std::unique_ptr<Trainers> trainers_;
  std::unique_ptr<CoreLoop> loop_;
  std::unique_ptr<Doctor> doctor_;
  std::unique_ptr<Heartbeat> heartbeat_;  // null if there is no on_alive
  std::unique_ptr<NodeService> service_;
  std::unique_ptr<ControlServer> server_;
  std::unique_ptr<TlsWatch> tls_watch_;
  std::unique_ptr<CurveRecorder> curves_;  // null without http_
  std::unique_ptr<HttpPort> http_;         // null: none
  std::unique_ptr<PeerClient> peers_;
  std::unique_ptr<Router> router_;
  std::unique_ptr<PathCheck> path_check_;
  std::unique_ptr<PeerCalls> calls_;
  std::unique_ptr<SeedResolver> seeds_;  // null if no seed is a host name
  std::thread core_thread_;
  bool stopped_ = false;
};

absl::Status Node::Impl::Open() {
  absl::StatusOr<std::unique_ptr<Executor>> executor = Executor::Create();
  if (!executor.ok()) return executor.status();
  executor_ = *std::move(executor);
  const auto feed = [this](const Event& event) { Feed(event); };
  absl::StatusOr<std::unique_ptr<HttpPort>> http = ListenForHttp(config_);
  if (!http.ok()) return http.status();
  http_ = *std::move(http);
  v1::DaemonConfig effective = config_;
  effective.set_http_address(http_address());
  service_ = std::make_unique<NodeService>(std::move(effective), self_.version, executor_.get(),
                                           certificate_);
  if (http_ != nullptr) {
    curves_ = std::make_unique<CurveRecorder>(service_.get());
    absl::Status served =
        ServeSite(config_, service_.get(), curves_.get(), self_.version, http_.get());
    if (!served.ok()) return served;
  }
  if (certificate_ != nullptr) gatekeeper_ = std::make_shared<Gatekeeper>(certificate_);
  ServerOptions server_options = ServerOptionsOf(config_.limits(), gatekeeper_);
  server_options.pipes = service_.get();
  absl::StatusOr<std::unique_ptr<ControlServer>> server = ControlServer::Start(
      config_.listen_address(), service_.get(), service_.get(), server_options);
  if (!server.ok()) return server.status();
  server_ = *std::move(server);
  self_.control_address =
      config_.advertise_address().empty() ? server_->address() : config_.advertise_address();

  AttachServerOptions attach_options;
  attach_options.release = self_.version;
  attach_options.socket_path = config_.attach_socket();
  if (!config_.attach_group().empty()) {
    absl::StatusOr<AttachGroup> group = FindAttachGroup(config_.attach_group());
    if (!group.ok()) return group.status();
    attach_options.group = *std::move(group);
  }
  // Listens before the transport is there, which may wait for a network device: a trainer that
  // starts meanwhile waits, too, and does not train alone.
  auto attach_listener = AttachListener::Listen(attach_options.socket_path, attach_options.group);
  if (!attach_listener.ok()) return attach_listener.status();

  SnapshotDevicesOptions devices;
  devices.gpus = OpenAllowedGpus(config_.gpu_snapshots());
  devices.gpu_memory_over_tcp = config_.gpu_snapshots() == v1::GPU_SNAPSHOTS_ANY_NETWORK;
  devices.has_peers = [this] {
    return loop_->core().Topology(Executor::Now(), "").nodes.size() > 1;
  };

  absl::StatusOr<RemotePaths> transport =
      open_transport_(server_->address(), [this](const std::string& why) {
        service_->set_not_serving_reason(why);
        executor_->RunPostedSoFar();
      });
  if (!transport.ok()) return transport.status();
  if (absl::Status opened = OpenDataPlane(*std::move(transport)); !opened.ok()) return opened;

  devices_ = std::make_unique<SnapshotDevices>(std::move(devices), data_plane_.get());
  trainers_ = std::make_unique<Trainers>(
      attach_options, SchemaLimitsOf(config_.limits()), ArenaLimitOf(config_.limits()),
      devices_.get(), executor_.get(), data_plane_.get(), feed,
      [this](auto&&... asked) { calls_->AskForSchema(asked...); },
      [this](auto&&... asked) { calls_->AskForBlob(asked...); });
  NodeCoreOptions core_options = CoreOptions(config_, self_);
  for (const std::string& seed : SeedsOf(config_, /*named=*/true)) {
    if (proxy_.Serves(seed)) core_options.seeds.push_back(seed);  // the proxy looks the name up
  }
  core_options.last_members = std::move(last_members_);
  core_options.generation = generation_;
  core_options.launch = std::move(launch_);
  absl::StatusOr<std::unique_ptr<CoreLoop>> loop =
      CoreLoop::Create(std::move(core_options), trainers_.get(), executor_.get(), this);
  if (!loop.ok()) return loop.status();
  loop_ = *std::move(loop);
  calls_ = std::make_unique<PeerCalls>(
      PeerCallsOptions{self_, loop_.get(), data_plane_.get(), peers_.get(), router_.get(),
                       [this](const std::string& address) { tls_watch_->Examine(address); }});
  if (absl::Status opened = OpenDoctor(); !opened.ok()) return opened;
  if (absl::Status started = StartHeartbeat(); !started.ok()) return started;
  return trainers_->Start(*std::move(attach_listener));
}

absl::Status Node::Impl::OpenDataPlane(RemotePaths remote) {
  peers_ = std::make_unique<PeerClient>(CallOptions());
  StreamTransport* stream = nullptr;
  if (remote.offers_choice && remote.paths[DataPath::kStream].offer.problem.empty()) {
    std::unique_ptr<StreamTransport> made =
        NewStreamTransport(StreamOptionsOf(self_, peers_.get(), certificate_ != nullptr));
    stream = made.get();
    remote.paths[DataPath::kStream].transport = std::move(made);
  }
  if (is_translated_) {
    remote.inner_address =
        InnerAddress(server_->address(), remote.paths[DataPath::kTcp].offer.listeners);
  }
  PathHooks hooks;
  hooks.check = [this](auto&&... asked) { path_check_->Check(asked...); };
  hooks.log = [this](bool is_warning, std::string text) { PostLog(is_warning, std::move(text)); };
  data_plane_ = std::make_unique<DataPlane>(
      self_, std::move(remote), executor_.get(),
      [this](const Event& event) {
        if (!doctor_->Take(event)) Feed(event);
      },
      std::move(hooks));
  if (absl::Status opened = OpenRouter(stream); !opened.ok()) return opened;
  return data_plane_->Start();
}

absl::Status Node::Impl::OpenRouter(StreamTransport* stream) {
  RouterOptions options;
  options.self = self_;
  options.listen_address = server_->address();
  options.executor = executor_.get();
  options.peers = peers_.get();
  options.stream = stream;
  options.proxy = proxy_;
  options.relay_bytes_per_second = config_.limits().relay_mbit_max() * 1e6 / 8;
  options.may_wait_at_other_machines = config_.has_tls() || config_.insecure_plaintext();
  options.log = [this](bool is_warning, std::string text) { PostLog(is_warning, std::move(text)); };
  absl::StatusOr<std::unique_ptr<Router>> router = Router::Create(std::move(options));
  if (!router.ok()) return router.status();
  router_ = *std::move(router);
  path_check_ = std::make_unique<PathCheck>(
      PathCheckOptions{self_, executor_.get(), peers_.get(), router_.get(), is_own_});
  return absl::OkStatus();
}

absl::Status Node::Impl::OpenDoctor() {
  DoctorOptions options{&config_,        &loop_->core(), devices_.get(), data_plane_.get(),
                        executor_.get(), peers_.get(),   router_.get(),  is_translated_,
                        is_own_,         nullptr};
  options.link = [this](NodeId node, const std::string& address,
                        std::function<void(absl::Status)> done) {
    calls_->LinkTo({node, address}, calls_->ForDistance(absl::Seconds(2)),
                   [done = std::move(done)](const absl::StatusOr<SessionId>& linked) {
                     done(linked.status());
                   });
  };
  absl::StatusOr<std::unique_ptr<Doctor>> doctor = Doctor::Create(std::move(options));
  if (!doctor.ok()) return doctor.status();
  doctor_ = *std::move(doctor);
  return absl::OkStatus();
}

absl::Status Node::Impl::StartHeartbeat() {
  if (!on_alive_ || alive_interval_ == absl::InfiniteDuration()) return absl::OkStatus();
  absl::StatusOr<std::unique_ptr<Heartbeat>> heartbeat = Heartbeat::Create(
      alive_interval_, executor_.get(), [this] { return data_plane_->HaveTurned(); }, on_alive_);
  if (!heartbeat.ok()) return heartbeat.status();
  heartbeat_ = *std::move(heartbeat);
  return absl::OkStatus();
}

void Node::Impl::Serve() {
  service_->Serve(loop_.get(), data_plane_.get(), trainers_.get(), doctor_.get(), router_.get());
  core_thread_ = std::thread([this] { executor_->RunUntilStopped(); });
  FindSeeds();
  WatchRefusedCallers(ParseHostPort(server_->address())->port, certificate_ != nullptr,
                      [this](std::string text) { PostLog(true, std::move(text)); });
  server_->SetServing(true);
}

PeerClientOptions Node::Impl::CallOptions() {
  tls_watch_ = std::make_unique<TlsWatch>(certificate_, [this](bool is_warning, std::string text) {
    PostLog(is_warning, std::move(text));
  });
  PeerClientOptions options;
  options.gatekeeper = gatekeeper_;
  options.proxy = proxy_;
  options.on_no_connection = [this](const std::string& address) { tls_watch_->Examine(address); };
  return options;
}

void Node::Impl::Feed(const Event& event) {
  if (curves_ != nullptr && std::holds_alternative<AttachRequested>(event)) {
    curves_->BeforeAttach(loop_->core().Stats(""));
  }
  loop_->Feed(event);
  if (curves_ != nullptr && std::holds_alternative<Published>(event)) {
    curves_->OnPublished(Executor::Now());
  }
}

void Node::Impl::FindSeeds() {
  SeedResolverOptions options;
  options.seeds = SeedsOf(config_, /*named=*/true);
  options.proxy = proxy_;
  if (options.seeds.empty()) return;
  seeds_ = std::make_unique<SeedResolver>(
      std::move(options),
      [this](std::vector<std::string> found) { PostEvent(SeedsFound{std::move(found)}); });
}

// Stops the parts from the outside to the inside, so that no callback outlives the part that it
// calls.
void Node::Impl::Stop() {
  if (std::exchange(stopped_, true)) return;
  if (executor_ != nullptr && !core_thread_.joinable()) {
    executor_->Stop();  // the core never ran, so refuse the waiting calls here
    executor_->RunUntilStopped();
  }
  seeds_.reset();
  if (tls_watch_ != nullptr) tls_watch_->Stop();
  IgnoreRefusedCallers();
  if (core_thread_.joinable()) executor_->Post([this] { router_->Stop(); });
  if (server_ != nullptr) {
    server_->SetServing(false);
    server_->Shutdown(kShutdownGrace);
  }
  if (http_ != nullptr) http_->Stop();
  if (core_thread_.joinable()) {
    executor_->Post([this] { trainers_->Stop(); });
    executor_->Stop();
    core_thread_.join();
  }
  if (trainers_ != nullptr) trainers_->Stop();
  if (doctor_ != nullptr) doctor_->Stop();
  if (data_plane_ != nullptr) data_plane_->Stop();
  peers_.reset();  // after the core and the stream, which use it; later answers are not posted
}

void Node::Impl::Run(const ForgetNode& action) {
  data_plane_->Forget(action.node);
  router_->Forget({action.node, action.address});
  peers_->Forget(action.address);
}

void Node::Impl::Run(const ReleaseName& action) {
  if (gatekeeper_ != nullptr) gatekeeper_->ReleaseName(action.node);
  router_->DropTunnels(action.node);
}

void Node::Impl::Run(const Log& action) {
  if (action.level != LogLevel::kDebug) {
    service_->journal().Add(absl::Now(), action.level == LogLevel::kWarning, action.text);
  }
  switch (action.level) {
    case LogLevel::kDebug:
      return spdlog::debug("{}", action.text);
    case LogLevel::kInfo:
      return spdlog::info("{}", action.text);
    case LogLevel::kWarning:
      return spdlog::warn("{}", action.text);
  }
}

absl::StatusOr<std::unique_ptr<Node>> Node::Open(NodeOptions options) {
  auto impl = std::make_unique<Impl>(std::move(options));
  if (absl::Status opened = impl->Open(); !opened.ok()) return opened;
  return std::unique_ptr<Node>(new Node(std::move(impl)));
}

Node::Node(std::unique_ptr<Impl> impl) : impl_(std::move(impl)) {}
Node::~Node() = default;
void Node::Serve() { impl_->Serve(); }
const std::string& Node::address() const { return impl_->address(); }
std::string Node::http_address() const { return impl_->http_address(); }
void Node::Drain(absl::Duration deadline, std::function<void()> done) {
  impl_->Drain(deadline, std::move(done));
}
void Node::ChangeLaunch(Launch launch) { impl_->ChangeLaunch(std::move(launch)); }
void Node::Stop() { impl_->Stop(); }

}  // namespace weightmesh
