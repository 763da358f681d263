// Executes the steps, acts as the other daemon, and connects the parts of the daemon without gRPC.
#include "tests/runtime/attach/attach_world.h"

#include <poll.h>
#include <sys/mman.h>

#include <algorithm>
#include <cstdio>
#include <filesystem>
#include <iterator>
#include <utility>
#include <variant>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/check.h"
#include "daemon/core/run/view.h"
#include "daemon/transport/loopback.h"

namespace weightmesh {
namespace {

using attach::MessageType;
using control_page::ControlPage;
using control_page::SlotState;
using Kind = AttachStep::Kind;

constexpr char kRun[] = "run";
constexpr uint32_t kSegments = 2;
// Most timers in one step of time. With more, the core sets timers in the past again and again, and
// a daemon would be busy for ever.
constexpr int kTimersMax = 100'000;
// How long the daemon may need to free everything of its trainers; other threads take part in that.
constexpr std::chrono::seconds kEndPatience(20);

std::string NameOf(uint32_t value) { return value % 2 == 0 ? "a" : "b"; }

size_t OpenDescriptors() {
  const std::filesystem::directory_iterator all("/proc/self/fd");
  return static_cast<size_t>(std::distance(begin(all), end(all)));
}

attach::AttachRequest RequestOf(const AttachWorld::Options& options) {
  attach::AttachRequest request;
  request.run_id = kRun;
  request.mode = options.mode;
  request.replicas_min = options.replicas_min;
  request.staleness_rounds_max = options.mode == attach::Mode::kAsync ? 2 : 0;
  request.round_deadline_ms = 1000;
  request.start_timeout_ms = 5000;
  request.tensors = {{"w", attach::DataType::kFp32, {20}}};
  request.segment_bounds = {0, 10, 20};
  return request;
}

bool IsFinal(wire::Verdict verdict) {
  return verdict != wire::Verdict::kWaiting && verdict != wire::Verdict::kQueued &&
         verdict != wire::Verdict::kData;
}

}  // namespace

std::string AttachStep::Describe() const {
  constexpr const char* kNames[] = {"attaches",         "joins", "leaves",    "closes",
                                    "gives a blob",     "asks",  "commands",  "scribbles",
                                    "transfers arrive", "time",  "peer says", "peer pulls",
                                    "the daemon drains"};
  return absl::StrCat("trainer ", who, ": ", kNames[static_cast<size_t>(kind)], " (", value, ")");
}

AttachWorld::AttachWorld(const Options& options)
    : options_(options),
      self_{NodeId{0, options.has_lower_id ? uint64_t{1} : uint64_t{3}}, 101, "self:1", "test"},
      peer_{NodeId{0, 2}, 102, "peer:1", "test"},
      executor_(*Executor::Create()) {
  const auto feed = [this](const Event& event) { Feed(event); };
  const LoopbackHub hub;
  data_plane_ = std::make_unique<DataPlane>(
      self_, RemoteTransport{"none", std::make_unique<LoopbackTransport>(hub), {}}, executor_.get(),
      feed);
  AttachServerOptions attach_options;
  attach_options.socket_path = path_;
  devices_ = std::make_unique<SnapshotDevices>(SnapshotDevicesOptions{}, data_plane_.get());
  trainers_ = std::make_unique<Trainers>(
      attach_options, SchemaLimits{}, ArenaLimit{uint64_t{1} << 30, "the test"}, devices_.get(),
      executor_.get(), data_plane_.get(), feed,
      [this](auto&&, auto&&, auto&&, auto done) {
        Later([done] { done(absl::UnimplementedError("no schemas here")); });
      },
      [this](auto&&, auto done) {
        ++blobs_asked_for_;
        Later([done] { done("a blob from afar"); });
      });
  NodeCoreOptions core_options;
  core_options.self = self_;
  core_ = std::make_unique<NodeCore>(core_options, trainers_.get(), now_);
  WEIGHTMESH_CHECK(data_plane_->Start().ok() && trainers_->Start().ok(),
                   "the daemon does not start");
}

AttachWorld::~AttachWorld() { data_plane_->Stop(); }

// --- the steps ---

void AttachWorld::Play(const std::vector<AttachStep>& steps) {
  descriptors_before_ = OpenDescriptors();
  AfterServing([this, &steps] { Take(steps, 0); });
  executor_->RunUntilStopped();
}

void AttachWorld::AfterServing(std::function<void()> next, int turns) {
  executor_->Post([this, next = std::move(next), turns] {
    turns == 0 ? next() : AfterServing(next, turns - 1);
  });
}

void AttachWorld::Take(const std::vector<AttachStep>& steps, size_t next) {
  for (Player& player : players_) Read(&player);
  Look();
  if (next == steps.size()) {
    std::fprintf(stderr, "all trainers go\n");
    for (Player& player : players_) Close(&player);
    end_by_ = std::chrono::steady_clock::now() + kEndPatience;
    return AfterServing([this] { End(); });
  }
  std::fprintf(stderr, "%s\n", steps[next].Describe().c_str());
  Take(steps[next]);
  AfterServing([this, &steps, next] { Take(steps, next + 1); });
}

void AttachWorld::Take(const AttachStep& step) {
  Player& player = players_[step.who % kTrainers];
  const auto send = [&](MessageType type, const std::string& payload = "") {
    if (player.socket.has_value()) player.socket->Send(type, payload);
  };
  switch (step.kind) {
    case Kind::kAttach:
    case Kind::kJoin:
      return Attach(&player, step.value, step.kind == Kind::kJoin);
    case Kind::kLeave:
      return send(MessageType::kLeave);
    case Kind::kClose:
      return Close(&player);
    case Kind::kBlob:
      return send(MessageType::kBlob, "a blob");
    case Kind::kBlobRequest:
      return send(MessageType::kBlobRequest);
    case Kind::kCommand:
      return PostCommand(&player, step.value);
    case Kind::kScribble:
      if (player.page != nullptr) player.page->commands_posted.store(1'000'000);
      return PostCommand(&player, step.value);
    case Kind::kTransfers:
      return Deliver(step.value);
    case Kind::kTime:
      return Pass(absl::Milliseconds(step.value));
    case Kind::kPeer: {
      constexpr ReplicaState kStates[] = {ReplicaState::kWaiting, ReplicaState::kWaiting,
                                          ReplicaState::kActive, ReplicaState::kLeft};
      peer_name_ = step.value % 2;
      peer_state_ = kStates[step.value / 2 % std::size(kStates)];
      ++peer_life_;
      return Feed(SyncReceived{PeerMessage()});
    }
    case Kind::kPeerPulls:
      return PeerPulls(step.value);
    case Kind::kDrain:
      drained_ = true;
      return Feed(DrainRequested{absl::Seconds(2)});
  }
}

// Ends everything that is open: transfers, deadlines, and sockets that were refused.
void AttachWorld::End() {
  Deliver(1000);
  Pass(absl::Milliseconds(500));
  if (OpenDescriptors() == descriptors_before_) return CheckThatItServes();
  WEIGHTMESH_CHECK(std::chrono::steady_clock::now() < end_by_,
                   "sockets, doorbells or arenas of trainers that are gone stay open");
  AfterServing([this] { End(); });
}

void AttachWorld::CheckThatItServes() {
  Player& player = players_[0];
  attach::AttachRequest request = RequestOf(options_);
  request.run_id = "another run";
  request.replica_name = "a";
  request.replicas_min = 1;
  player.socket.emplace(path_);
  player.socket->Send(MessageType::kAttachRequest, attach::Encode(request));
  AfterServing([this, &player] {
    Read(&player);
    WEIGHTMESH_CHECK(drained_ || player.page != nullptr, "the daemon serves no trainer any more");
    Close(&player);
    AfterServing([this] {
      trainers_->Stop();
      executor_->Stop();
    });
  });
}

// --- trainers ---

void AttachWorld::Attach(Player* player, uint32_t value, bool joins) {
  attach::AttachRequest request = RequestOf(options_);
  request.replica_name = NameOf(value);
  request.joins = joins ? 1 : 0;
  if (value % 16 == 15) request.seed = 1;  // another run with the same name
  if (!player->socket.has_value()) player->socket.emplace(path_);
  player->socket->Send(MessageType::kAttachRequest, attach::Encode(request));
}

void AttachWorld::PostCommand(Player* player, uint32_t value) {
  ControlPage* const page = player->page;
  if (page == nullptr) return;
  const uint32_t kind = 1 + value % 7;
  const uint32_t slot = value / 7 % 3;
  const uint64_t round = page->next_round.load() + value / 21 % 3;
  const uint64_t posted = page->commands_posted.load();
  if (static_cast<control_page::CommandKind>(kind) == control_page::CommandKind::kPublish) {
    const bool lockstep = options_.mode == attach::Mode::kLockstep;
    page->slot_words[slot].store(
        control_page::SlotWord(round, lockstep ? SlotState::kHeld : SlotState::kReadable));
  }
  page->commands[posted % control_page::kCommandsMax] = {round, kind, slot, 0};
  page->commands_posted.store(posted + 1);
  const uint64_t one = 1;
  const int doorbell = player->descriptors[attach::kDaemonDoorbellDescriptor].get();
  if (value % 4 != 0) (void)!::write(doorbell, &one, sizeof one);
}

void AttachWorld::Read(Player* player) {
  while (player->socket.has_value()) {
    pollfd readable{player->socket->fd(), POLLIN, 0};
    if (::poll(&readable, 1, 0) <= 0) return;
    std::optional<TestTrainer::Message> message = player->socket->Receive();
    if (!message.has_value()) return Close(player);
    if (message->descriptors.empty()) continue;
    player->descriptors = std::move(message->descriptors);
    void* const page = ::mmap(nullptr, sizeof(ControlPage), PROT_READ | PROT_WRITE, MAP_SHARED,
                              player->descriptors[attach::kControlDescriptor].get(), 0);
    WEIGHTMESH_CHECK(page != MAP_FAILED, "the control page cannot be mapped");
    player->page = static_cast<ControlPage*>(page);
    player->socket->Send(MessageType::kArenaReady);
  }
}

void AttachWorld::Close(Player* player) {
  if (player->page != nullptr) ::munmap(player->page, sizeof(ControlPage));
  *player = Player{};
}

// --- the daemon ---

void AttachWorld::Handle(const Action& action) {
  std::visit([this](const auto& kind) { Run(kind); }, action);
}

// Does what CoreLoop does, in virtual time.
void AttachWorld::Feed(const Event& event) {
  if (stepping_) return later_events_.push_back(event);
  stepping_ = true;
  later_events_ = {event};
  for (size_t k = 0; k < later_events_.size(); ++k) {
    const Event next = later_events_[k];
    Actions actions;
    core_->Step(now_, next, &actions);
    for (const Action& action : actions) Handle(action);
  }
  later_events_.clear();
  stepping_ = false;
}

void AttachWorld::Pass(absl::Duration time) {
  const absl::Time end = now_ + time;
  for (int timers = 0; core_->next_deadline() <= end; ++timers) {
    WEIGHTMESH_CHECK(timers < kTimersMax, "a timer is due again and again");
    now_ = std::max(now_, core_->next_deadline());
    Feed(TimerFired{});
  }
  now_ = end;
}

// Reads everything that an operator may ask for.
void AttachWorld::Look() {
  core_->Topology(now_, "");
  core_->Runs();
  core_->Links();
  core_->ScheduleOf(kRun, kNoRound, SegmentId{0}).status().IgnoreError();
  for (const ReplicaStatsSnapshot& replica : core_->Stats("")) trainers_->Scalars(replica.attach);
}

// --- transfers ---

void AttachWorld::Deliver(uint32_t count) {
  for (; count > 0 && !under_way_.empty(); --count) {
    const std::function<void()> arrives = std::move(under_way_.front());
    under_way_.pop_front();
    arrives();
  }
}

void AttachWorld::EndPull(RequestId id, PullEnd end) {
  if (pulls_.erase(id) > 0) Feed(PullEnded{id, end});
}

void AttachWorld::Run(const StartPull& action) {
  const PullRequest& request = action.request;
  pulls_[request.request_id] = {
      request, trainers_->arena(action.attach).InboxSegment(action.buffer, request.segment)};
  Later([this, request] {
    if (request.peer == self_.node_id) return Feed(PullRequested{request});
    EndPull(request.request_id, PullEnd::kFailed);
  });
}

void AttachWorld::Run(const CancelPull& action) {
  Later([this, id = action.request_id] {
    const auto pull = pulls_.find(id);
    if (pull == pulls_.end()) return;
    if (pull->second.request.peer == self_.node_id) Feed(PullCancelled{self_.node_id, id});
    EndPull(id, PullEnd::kCancelled);
  });
}

void AttachWorld::Run(const AnswerPull& action) {
  if (action.answer.peer != self_.node_id) return;
  Later([this, answer = action.answer] {
    if (pulls_.count(answer.request_id) == 0) return;
    Feed(PullAnswered{answer});
    if (IsFinal(answer.verdict)) EndPull(answer.request_id, PullEnd::kNoData);
  });
}

void AttachWorld::Run(const StartSend& action) {
  const absl::Span<const std::byte> data =
      HostBytes(trainers_->arena(action.attach).SlotSegment(action.slot, action.answer.segment));
  Later([this, answer = action.answer, send = action.send_id, data] {
    const auto pull = pulls_.find(answer.request_id);
    const bool is_here = answer.peer == self_.node_id;
    const bool sent = !is_here || pull != pulls_.end();
    if (is_here && sent) {
      const absl::Span<std::byte> landing = HostBytes(pull->second.landing);
      std::copy_n(data.begin(), std::min(data.size(), landing.size()), landing.begin());
      Feed(PullAnswered{answer});
      EndPull(answer.request_id, PullEnd::kLanded);
    }
    Feed(SendEnded{send, sent});
  });
}

// --- the other daemon ---

// A sync of the other daemon. It knows the same runs as this daemon, and has one replica of its
// own.
SyncMessage AttachWorld::PeerMessage() {
  SyncMessage message = core_->MakeSync();
  message.self = peer_;
  message.sequence = ++peer_messages_;
  message.uptime = now_ - absl::UnixEpoch();
  for (RunState& run : message.runs) {
    run.replicas.clear();
    run.gone.clear();
    if (peer_state_ == ReplicaState::kLeft) continue;
    ReplicaInfo info;
    info.name = NameOf(peer_name_);
    info.replica_id = MakeReplicaId(run.run_id, info.name);
    info.state = run.started ? ReplicaState::kActive : peer_state_;
    info.life = peer_life_;
    if (peer_state_ == ReplicaState::kActive && !run.started) {
      run.started = true;
      run.founders = {info.replica_id, MakeReplicaId(run.run_id, NameOf(peer_name_ + 1))};
      run.founders_digest = ViewDigest(run.founders);
    }
    run.replicas.push_back(std::move(info));
  }
  return message;
}

void AttachWorld::PeerPulls(uint32_t value) {
  PullRequest request;
  request.peer = peer_.node_id;
  request.request_id = RequestId{++peer_requests_};
  request.run_key = MakeRunKey(kRun);
  request.source = MakeReplicaId(kRun, NameOf(value));
  request.reader = MakeReplicaId(kRun, NameOf(value + 1));
  request.round = Round{1 + value / 2 % 4};
  request.segment = SegmentId{value / 8 % kSegments};
  request.remaining_ms = 1000;
  Feed(PullRequested{request});
  if (value % 3 == 0) Feed(PullCancelled{peer_.node_id, request.request_id});
}

void AttachWorld::Run(const Sync& action) {
  Later([this, address = action.address] {
    if (address == peer_.control_address) return Feed(SyncAnswered{address, PeerMessage()});
    Feed(SyncFailed{address, "nobody is there"});
  });
}
void AttachWorld::Run(const Probe& action) {
  Later([this, node = action.node] { Feed(ProbeAnswered{node, peer_.session}); });
}
void AttachWorld::Run(const Gossip& action) {
  Later([this, address = action.address, probe = action.probe] {
    swim::Message answer;
    answer.from = peer_;
    answer.uptime = now_ - absl::UnixEpoch();
    Feed(GossipAnswered{address, probe, answer});
  });
}
void AttachWorld::Run(const swim::IndirectProbe& action) {
  Later([this, id = action.id] { Feed(IndirectProbeFailed{id}); });
}
void AttachWorld::Run(const Connect& action) {
  Later([this, node = action.node] { Feed(LinkReady{node, peer_.session}); });
}

}  // namespace weightmesh
