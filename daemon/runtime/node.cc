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
#include "daemon/runtime/attach/blob_fetch.h"
#include "daemon/runtime/attach/trainers.h"
#include "daemon/runtime/doctor/doctor.h"
#include "daemon/runtime/http_server.h"
#include "daemon/runtime/loop/core_loop.h"
#include "daemon/runtime/loop/heartbeat.h"
#include "daemon/runtime/loop/random.h"
#include "daemon/runtime/node_service.h"
#include "daemon/runtime/part_options.h"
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
    open_transport_ = std::move(options.open_transport);
    last_members_ = std::move(options.last_members);
    on_members_ = std::move(options.on_members);
    generation_ = options.generation;
    on_generation_ = std::move(options.on_generation);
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
  void Run(const StartPull& action);
  void Run(const CancelPull& action) { data_plane_->Cancel(action.request_id); }
  void Run(const AnswerPull& action) { data_plane_->Answer(action.answer); }
  void Run(const StartSend& action);
  void Run(const CutLink& action) { data_plane_->Cut(action.node); }
  void Run(const ForgetNode& action);
  void Run(const ReleaseName& action);
  // Actions for the control plane.
  void Run(const Sync& action);
  void Run(const Probe& action);
  void Run(const Gossip& action);
  void Run(const AnswerGossip& action) { service_->Answer(action); }
  void Run(const swim::IndirectProbe& action);
  void Run(const swim::AnswerIndirectProbe& action) { service_->Answer(action); }
  void Run(const Connect& action);
  // Exchanges tokens with a daemon, and opens the data link.
  void LinkTo(NodeId node, const std::string& address, absl::Duration timeout,
              std::function<void(absl::StatusOr<SessionId>)> done);
  // Actions for the daemon itself.
  void Run(const KeepMembers& action) {
    if (on_members_) on_members_(action.members);
  }
  void Run(const KeepGeneration& action) {
    if (on_generation_) on_generation_(action.generation);
  }
  void Run(const Drained&) {
    if (on_drained_) std::exchange(on_drained_, nullptr)();
  }
  void Run(const EndDaemon& action) {
    if (on_end_) on_end_(action.reason);
  }
  void Run(const Log& action);

  absl::Status OpenDoctor();
  absl::Status StartHeartbeat();
  void FindSeeds();
  PeerClientOptions CallOptions();
  void AskForSchema(const std::string& address, SchemaQuery query, absl::Duration timeout,
                    std::function<void(absl::StatusOr<SchemaPart>)> done);

  void AskForBlob(const std::string& run_id, std::function<void(std::string)> done);

  // `timeout`, or as long as a call to the farthest daemon may take.
  absl::Duration ForDistance(absl::Duration timeout) const {
    return std::max(timeout, loop_->core().LongestCallTimeout());
  }
  void Feed(const Event& event) { loop_->Feed(event); }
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
  decltype(NodeOptions::open_transport) open_transport_;
  std::vector<LastMember> last_members_;
  std::function<void(std::vector<LastMember>)> on_members_;
  uint64_t generation_ = 0;  // at the start
  std::function<void(uint64_t)> on_generation_;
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
  std::unique_ptr<HttpPort> http_;  // null: none
  std::unique_ptr<PeerClient> peers_;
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
  service_ = std::make_unique<NodeService>(std::move(effective), self_.version, executor_.get());
  if (http_ != nullptr) ServeSite(service_.get(), self_.version, http_.get());
  if (certificate_ != nullptr) gatekeeper_ = std::make_shared<Gatekeeper>(certificate_);
  absl::StatusOr<std::unique_ptr<ControlServer>> server =
      ControlServer::Start(config_.listen_address(), service_.get(), service_.get(),
                           ServerOptionsOf(config_.limits(), gatekeeper_));
  if (!server.ok()) return server.status();
  server_ = *std::move(server);
  self_.control_address =
      config_.advertise_address().empty() ? server_->address() : config_.advertise_address();

  AttachServerOptions attach_options;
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

  absl::StatusOr<RemoteTransport> transport =
      open_transport_(server_->address(), [this](const std::string& why) {
        service_->set_not_serving_reason(why);
        executor_->RunPostedSoFar();
      });
  if (!transport.ok()) return transport.status();
  data_plane_ = std::make_unique<DataPlane>(self_, *std::move(transport), executor_.get(),
                                            [this](const Event& event) {
                                              if (!doctor_->Take(event)) Feed(event);
                                            });
  if (absl::Status started = data_plane_->Start(); !started.ok()) return started;

  devices_ = std::make_unique<SnapshotDevices>(std::move(devices), data_plane_.get());
  trainers_ = std::make_unique<Trainers>(
      attach_options, SchemaLimitsOf(config_.limits()), ArenaLimitOf(config_.limits()),
      devices_.get(), executor_.get(), data_plane_.get(), feed,
      [this](auto&&... asked) { AskForSchema(asked...); },
      [this](auto&&... asked) { AskForBlob(asked...); });
  peers_ = std::make_unique<PeerClient>(CallOptions());
  NodeCoreOptions core_options = CoreOptions(config_, self_);
  core_options.last_members = std::move(last_members_);
  core_options.generation = generation_;
  absl::StatusOr<std::unique_ptr<CoreLoop>> loop =
      CoreLoop::Create(std::move(core_options), trainers_.get(), executor_.get(), this);
  if (!loop.ok()) return loop.status();
  loop_ = *std::move(loop);
  if (absl::Status opened = OpenDoctor(); !opened.ok()) return opened;
  if (absl::Status started = StartHeartbeat(); !started.ok()) return started;
  return trainers_->Start(*std::move(attach_listener));
}

absl::Status Node::Impl::OpenDoctor() {
  DoctorOptions options{&config_,        &loop_->core(), devices_.get(), data_plane_.get(),
                        executor_.get(), peers_.get(),   nullptr};
  options.link = [this](NodeId node, const std::string& address,
                        std::function<void(absl::Status)> done) {
    LinkTo(node, address, ForDistance(absl::Seconds(2)),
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
  service_->Serve(loop_.get(), data_plane_.get(), trainers_.get(), doctor_.get());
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
  options.on_no_connection = [this](const std::string& address) { tls_watch_->Examine(address); };
  return options;
}

void Node::Impl::FindSeeds() {
  SeedResolverOptions options;
  options.seeds = SeedsOf(config_, /*named=*/true);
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
  peers_.reset();  // after the core, which uses it; later answers are not posted any more
  if (trainers_ != nullptr) trainers_->Stop();
  if (doctor_ != nullptr) doctor_->Stop();
  if (data_plane_ != nullptr) data_plane_->Stop();
}

void Node::Impl::Run(const StartPull& action) {
  const Arena& arena = trainers_->arena(action.attach);
  const SegmentId segment = action.request.segment;
  data_plane_->Pull(action.request, CopiesFirstWeights(action.request)
                                        ? arena.FirstCopySegment(segment)
                                        : arena.InboxSegment(action.buffer, segment));
}

void Node::Impl::Run(const StartSend& action) {
  const Arena& arena = trainers_->arena(action.attach);
  const SegmentId segment = action.answer.segment;
  const MemoryRegion data = action.slot == kFirstCopySlot ? arena.FirstCopySegment(segment)
                                                          : arena.SlotSegment(action.slot, segment);
  data_plane_->Send(action.answer, data, action.send_id);
}

void Node::Impl::Run(const ForgetNode& action) {
  data_plane_->Forget(action.node);
  peers_->Forget(action.address);
}

void Node::Impl::Run(const ReleaseName& action) {
  if (gatekeeper_ != nullptr) gatekeeper_->ReleaseName(action.node);
}

void Node::Impl::Run(const Sync& action) {
  SyncMessage message = loop_->core().MakeSync();
  message.meant_for = action.node;
  peers_->Sync(action.address, message, action.timeout,
               [this, address = action.address](absl::StatusOr<SyncMessage> answer) {
                 if (answer.ok()) {
                   PostEvent(SyncAnswered{address, *std::move(answer)});
                 } else if (absl::IsAlreadyExists(answer.status())) {
                   PostEvent(SyncRefused{address, std::string(answer.status().message())});
                 } else {
                   PostEvent(SyncFailed{address, std::string(answer.status().message()),
                                        absl::IsNotFound(answer.status())});
                 }
               });
}

void Node::Impl::AskForSchema(const std::string& address, SchemaQuery query, absl::Duration timeout,
                              std::function<void(absl::StatusOr<SchemaPart>)> done) {
  query.self = self_;
  peers_->GetSchema(address, query, ForDistance(timeout),
                    [this, done = std::move(done)](absl::StatusOr<SchemaPart> part) {
                      executor_->Post([done, part = std::move(part)] { done(part); });
                    });
}

void Node::Impl::AskForBlob(const std::string& run_id, std::function<void(std::string)> done) {
  BlobFetchOptions options;
  options.addresses = BlobHosts(loop_->core().Topology(Executor::Now(), run_id), run_id);
  options.ask = [this, run_id](const std::string& address, absl::Duration timeout,
                               std::function<void(absl::StatusOr<std::string>)> answered) {
    peers_->GetBlob(address, self_, run_id, ForDistance(timeout),
                    [this, answered = std::move(answered)](absl::StatusOr<std::string> blob) {
                      executor_->Post([answered, blob = std::move(blob)] { answered(blob); });
                    });
  };
  FetchBlob(std::move(options), std::move(done));
}

void Node::Impl::Run(const Probe& action) {
  peers_->Probe(
      action.address, self_, action.timeout,
      [this, node = action.node](absl::StatusOr<NodeInfo> answer) {
        if (answer.ok() && answer->node_id == node) {
          PostEvent(ProbeAnswered{node, answer->session});
        } else {
          PostEvent(ProbeFailed{node, answer.ok() ? "another daemon answers at its address"
                                                  : std::string(answer.status().message())});
        }
      });
}

void Node::Impl::Run(const Gossip& action) {
  peers_->Gossip(
      action.address, action.message, action.timeout,
      [this, address = action.address, probe = action.probe](absl::StatusOr<swim::Message> answer) {
        if (answer.ok()) return PostEvent(GossipAnswered{address, probe, *answer});
        PostEvent(GossipFailed{address, probe, std::string(answer.status().message()),
                               absl::IsAlreadyExists(answer.status())});
      });
}

void Node::Impl::Run(const swim::IndirectProbe& action) {
  peers_->IndirectProbe(action.via_address,
                        IndirectProbeQuery{action.message, action.target, action.timeout},
                        [this, probe = action.id](absl::StatusOr<IndirectProbeResult> result) {
                          if (!result.ok()) return PostEvent(IndirectProbeFailed{probe});
                          PostEvent(IndirectProbeAnswered{probe, result->ack, result->message});
                        });
}

void Node::Impl::Run(const Connect& action) {
  LinkTo(action.node, action.address, action.timeout,
         [this, node = action.node](const absl::StatusOr<SessionId>& linked) {
           if (linked.ok()) return Feed(LinkReady{node, *linked});
           Feed(LinkFailed{node, std::string(linked.status().message())});
         });
}

void Node::Impl::LinkTo(NodeId node, const std::string& address, absl::Duration timeout,
                        std::function<void(absl::StatusOr<SessionId>)> done) {
  const auto linked = [this, node, done = std::move(done)](absl::StatusOr<LinkOffer> offer) {
    executor_->Post([this, node, done, offer = std::move(offer)] {
      absl::Status link = offer.status();
      if (link.ok() && offer->self.node_id != node) {
        link = absl::FailedPreconditionError("another daemon answers at its address");
      }
      if (link.ok()) link = data_plane_->Link(*offer);
      if (!link.ok()) return done(link);
      done(offer->self.session);
    });
  };
  LinkOffer offer = data_plane_->OfferTo(node);
  offer.meant_for = node;
  peers_->Connect(address, offer, timeout, linked);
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
void Node::Stop() { impl_->Stop(); }

}  // namespace weightmesh
