// Events in, actions out: passes each event to the part of the node that handles it.
#include "daemon/core/node/node_core.h"

#include <algorithm>

#include "absl/strings/str_cat.h"
#include "daemon/core/node/node_core_impl.h"

namespace weightmesh {
namespace {

// A timer may be late by less than this on a busy machine.
constexpr absl::Duration kStandstillMin = absl::Milliseconds(20);
// How often the deadlines of runs are checked.
constexpr absl::Duration kRunTick = absl::Milliseconds(250);

}  // namespace

NodeCore::NodeCore(NodeCoreOptions options, SlotKeeper* keeper, absl::Time now)
    : impl_(std::make_unique<Impl>(std::move(options), keeper, now)) {}
NodeCore::~NodeCore() = default;

void NodeCore::Step(absl::Time now, const Event& event, Actions* actions) {
  impl_->Step(now, event, actions);
}
absl::Time NodeCore::next_deadline() const { return impl_->next_deadline(); }
SyncMessage NodeCore::MakeSync(const SyncMessage* asked) { return impl_->MakeSync(asked); }
absl::Status NodeCore::CheckLinkOffer(const NodeInfo& from) const {
  return impl_->mesh().CheckLinkOffer(from);
}
const NodeInfo& NodeCore::self() const { return impl_->self(); }
absl::Status NodeCore::CheckCaller(const NodeInfo& from) const {
  return impl_->mesh().CheckCaller(from);
}
TopologySnapshot NodeCore::Topology(absl::Time now, absl::string_view run_id) const {
  return impl_->operator_view().Topology(now, run_id);
}
std::vector<ReplicaStatsSnapshot> NodeCore::Stats(absl::string_view run_id) const {
  return impl_->operator_view().Stats(run_id);
}
std::vector<RunSnapshot> NodeCore::Runs() const { return impl_->operator_view().Runs(); }
std::vector<RunProgress> NodeCore::Progress(absl::string_view run_id) const {
  return impl_->progress().Describe(run_id);
}
std::vector<LinkSnapshot> NodeCore::Links() const { return impl_->mesh().Links(); }
absl::Duration NodeCore::detection_time() const { return impl_->mesh().detection_time(); }
absl::Duration NodeCore::LongestCallTimeout() const { return impl_->mesh().LongestCallTimeout(); }
bool NodeCore::CallsAreSlow() const { return impl_->mesh().CallsAreSlow(); }
uint64_t NodeCore::nodes_lost() const { return impl_->mesh().nodes_lost(); }
bool NodeCore::is_draining() const { return impl_->is_draining(); }
bool NodeCore::is_evicted() const { return impl_->is_evicted(); }
bool NodeCore::HasRun(absl::string_view run_id) const { return impl_->HasRun(run_id); }
bool NodeCore::Knows(NodeId node) const { return impl_->mesh().Find(node) != nullptr; }
absl::StatusOr<ScheduleSnapshot> NodeCore::ScheduleOf(absl::string_view run_id, Round round,
                                                      SegmentId segment) {
  return impl_->operator_view().ScheduleOf(run_id, round, segment);
}

NodeCore::Impl::Impl(NodeCoreOptions options, SlotKeeper* keeper, absl::Time now)
    : options_(std::move(options)),
      keeper_(keeper),
      now_(now),
      next_run_tick_(now),
      mesh_(MeshOptions{options_.self, options_.seeds, options_.last_members, options_.generation,
                        options_.sync_interval, options_.detection_target, options_.nodes_max},
            this, now),
      replicas_(options_.self.node_id) {}

void NodeCore::Impl::Step(absl::Time now, const Event& event, Actions* actions) {
  now_ = std::max(now_, now);
  if (now_ > wakes_at_) StoodStill(now_ - wakes_at_);
  actions_ = actions;
  std::visit([this](const auto& e) { On(e); }, event);
  draining_.Continue(/*is_needed=*/steer_calls_.AwaitsStop() ||
                     ddp_members_.IsAnnouncingDeparture());
  actions_ = nullptr;
}

SyncMessage NodeCore::Impl::MakeSync(const SyncMessage* asked) {
  SyncMessage message;
  mesh_.FillSender(asked, &message);
  message.runs = run_reporting_.Report(asked);
  message.job = job_.Record();
  message.transfers = transfers_.Report();
  message.steering = steering_.Record();
  return message;
}

// --- trainers ---

void NodeCore::Impl::On(const AttachRequested& event) { attaching_.Request(event); }
void NodeCore::Impl::On(const ArenaReady& event) {
  attaching_.ArenaIsReady(event.attach);
  steering_.Tick();  // no sync may show the new trainer with the answers of its predecessor
  joining_.TellInvitations();
}
void NodeCore::Impl::On(const TransferRequested& event) {
  transfers_.On(event);
  joining_.TellInvitations();
}
void NodeCore::Impl::On(const CaughtUp& event) {
  joining_.CaughtUp(event.attach);
  mailboxes_.Follow();
}
void NodeCore::Impl::On(const TrainerReported& event) {
  steering_.On(event);
  progress_.On(event);
  steer_calls_.AnswerFinished();
}
void NodeCore::Impl::On(const DrainRequested& event) { draining_.Begin(event); }

void NodeCore::Impl::On(const LeaveRequested& event) {
  if (attaching_.Leave(event.attach)) return;
  LocalReplica* replica = replicas_.Find(event.attach);
  if (replica == nullptr) return;
  replica->Leave();
  SpreadNews();
}

void NodeCore::Impl::On(const TrainerGone& event) {
  if (ddp_members_.On(event) || bulk_.On(event)) return;
  if (mailboxes_.On(event) || transfers_.On(event) || attaching_.Forget(event.attach)) return;
  LocalReplica* replica = replicas_.Find(event.attach);
  if (replica == nullptr || replica->gone()) return;
  const Run& run = replica->run();
  const ReplicaState before = replica->state();
  replica->Die();
  if (TakesPart(before) && !replica->is_cut_off()) {
    Warn(absl::StrCat("replica ", run.members().find(replica->replica())->second.info.name,
                      " of run ", run.run_id(), " died: its trainer is gone"));
  }
  SpreadNews();
  const bool never_started = !replica->started() && !run.started();
  mailboxes_.Follow();
  replicas_.FreeIdle();
  if (never_started) founding_.Forget(event.attach);
  for (auto& [run_id, other] : runs_) founding_.TryStart(other.get());
}

void NodeCore::Impl::On(const Published& event) {
  LocalReplica* replica = replicas_.FindStarted(event.attach);
  if (replica == nullptr) return;
  const Round newest = replica->run().newest_round();
  replica->Publish(event);
  if (replica->run().newest_round() != newest) replicas_.TellNewestRound(replica->run());
}

void NodeCore::Impl::On(const PublishSkipped& event) {
  LocalReplica* replica = replicas_.FindStarted(event.attach);
  if (replica != nullptr) replica->SkipPublish(event.round);
}

void NodeCore::Impl::On(const CollectRequested& event) {
  LocalReplica* replica = replicas_.FindStarted(event.attach);
  if (replica != nullptr) replica->Collect(event.round, event.may_defer);
}

void NodeCore::Impl::On(const AgreementWanted& event) {
  LocalReplica* replica = replicas_.FindStarted(event.attach);
  if (replica != nullptr) replica->WantAgreement(event.round, event.distance, event.first);
}

void NodeCore::Impl::On(const MeetingRequested& event) {
  LocalReplica* replica = replicas_.FindStarted(event.attach);
  if (replica == nullptr) return;
  replica->Meet(event);
  replicas_.EndMeetings();
}

void NodeCore::Impl::On(const Mixed& event) {
  LocalReplica* replica = replicas_.FindStarted(event.attach);
  if (replica != nullptr && replica->Mixed(event.round, event.segments)) SpreadNews();
}

void NodeCore::Impl::On(const PullAgainRequested& event) {
  if (LocalReplica* replica = replicas_.FindStarted(event.attach)) replica->PullAgain(event);
}

void NodeCore::Impl::On(const CopyTaskDone& event) {
  LocalReplica* replica = replicas_.FindStarted(event.attach);
  if (replica == nullptr) return;
  replica->CopyTaskDone(event.segments);
  replicas_.EndMeetings();
}

// --- data plane ---

// `peer` has sent a frame with the newest round that it knows. If the run seems to have leapt
// ahead, this node syncs with the peer first. The sync also shows whether this node's clock stood
// still.
void NodeCore::Impl::ObserveRound(RunKey key, Round round, NodeId peer) {
  Run* run = runs_.Find(key);
  if (run == nullptr || round <= run->newest_round()) return;
  if (!run->IsExpected(now_, round)) return mesh_.SyncAgain(peer);
  if (run->Observe(now_, round)) replicas_.TellNewestRound(*run);
}

void NodeCore::Impl::On(const PullRequested& event) {
  const PullRequest& request = event.request;
  mesh_.FrameCame(request.peer);
  if (IsAboutChunk(request)) return transfers_.On(event);
  if (IsAboutBulk(request)) return bulk_.On(event);
  if (IsAboutDatagram(request)) {
    if (!mailboxes_.Pass(event)) Emit(AnswerPull{AnswerTo(request, wire::Verdict::kDead)});
    return;
  }
  if (Run* run = request.record.round != 0 ? runs_.Find(request.run_key) : nullptr) {
    run->Hear(request.peer, request.reader, request.record);
  }
  ObserveRound(request.run_key, request.newest_round, request.peer);
  LocalReplica* replica = replicas_.FindSource(request.source);
  if (replica == nullptr || replica->run().key() != request.run_key) {
    return Emit(AnswerPull{AnswerTo(request, wire::Verdict::kDead)});
  }
  if (!CopiesFirstWeights(request) && !replica->run().IsPlausible(now_, request.round)) {
    return RequestRefused(request.peer, RequestRefusal::kImplausibleRound);
  }
  replica->Requested(request);
}

void NodeCore::Impl::On(const PullCancelled& event) {
  mesh_.FrameCame(event.peer);
  if (!mailboxes_.Pass(event)) replicas_.PullCancelled(event.peer, event.request_id);
}

void NodeCore::Impl::On(const PullAnswered& event) {
  const PullAnswer& answer = event.answer;
  mesh_.FrameCame(answer.peer);
  if (mailboxes_.Pass(event) || bulk_.On(event)) return;
  ObserveRound(answer.run_key, answer.newest_round, answer.peer);
  replicas_.PullAnswered(answer);
  transfers_.Pass(event);
}

void NodeCore::Impl::On(const struct PullEnded& event) {
  if (mailboxes_.Pass(event) || bulk_.On(event)) return;
  const std::optional<LocalReplicas::OpenPull> pull = replicas_.TakePull(event.request_id);
  if (!pull.has_value()) return transfers_.Pass(event);
  if (event.end == PullEnd::kLanded) mesh_.FrameCame(pull->peer);
  replicas_.PullEnded(*pull, event.end);
}

void NodeCore::Impl::On(const SendEnded& event) {
  if (mailboxes_.Pass(event) || bulk_.On(event)) return;
  replicas_.SendEnded(event.send_id, event.sent);
  transfers_.Pass(event);
}

// Frames flow from the other node to this one at once. The other direction needs a link of this
// node's own.
void NodeCore::Impl::On(const LinkOffered& event) {
  mesh_.LinkOffered(event.from);
  if (runs_.HasMemberOn(event.from.node_id)) mesh_.Connect(event.from.node_id);
}

void NodeCore::Impl::On(const LinkReady& event) {
  if (!mesh_.LinkReady(event.node, event.session)) return;
  for (auto& [run_id, run] : runs_) {
    if (run->awaits_links_until.has_value()) start_gate_.LinkCame(run.get());
  }
  transfers_.Follow();
  mailboxes_.Follow();
  bulk_.Advance();
}

// --- syncs ---

void NodeCore::Impl::On(const SyncReceived& event) {
  if (job_.Admit(event.message)) mesh_.On(event);
}

void NodeCore::Impl::On(const SyncAnswered& event) {
  if (job_.Admit(event.message)) return mesh_.On(event);
  mesh_.On(SyncFailed{event.address, "it belongs to another job", false, event.node});
}

// A machine that has lost its state directory, or has a new launcher, comes back as another node.
void NodeCore::Impl::On(const SyncFailed& event) {
  mesh_.On(event);
  if (event.is_another) mesh_.AskSuccessor(event.node, job_.Recalls(event.node));
}

// --- time ---

void NodeCore::Impl::On(const TimerFired&) {
  if (now_ >= next_run_tick_) mesh_.TimerWasLate(now_ - next_run_tick_);
  mesh_.Tick();
  replicas_.Tick();
  if (now_ >= next_run_tick_) TickRuns();
}

void NodeCore::Impl::TickRuns() {
  next_run_tick_ = now_ + kRunTick;
  job_.Tick();
  founding_.RefuseOverdue();
  attaching_.RefuseOverdue();
  for (auto& [run_id, run] : runs_) {
    founding_.TryStart(run.get());
    start_gate_.TryStartReplicas(run.get());
    start_gate_.Reconnect(*run);
  }
  for (auto& [attach, replica] : replicas_) replica->FollowLead();
  transfers_.Tick();
  ddp_members_.Tick();
  bulk_.Tick();
  mailboxes_.SetShared(ddp_members_.HasRecentCollective(), bulk_.longest_delay());
  mailboxes_.Follow();
  joining_.TellInvitations();
  steering_.Tick();
  steer_calls_.AnswerFinished();
  ended_runs_.ForgetOld();
  progress_.Tick();
  mesh_.ForgetAndRemember([this](NodeId node) { return runs_.HasMemberOn(node); });
}

absl::Time NodeCore::Impl::next_deadline() const {
  const absl::Time next = std::min({mesh_.next_deadline(), next_run_tick_,
                                    draining_.next_deadline(), replicas_.next_deadline()});
  wakes_at_ =
      std::max(next, now_);  // An overdue timer does not mean that this process stood still.
  return next;
}

void NodeCore::Impl::StoodStill(absl::Duration time) {
  if (time < kStandstillMin) return;
  for (auto& [run_id, run] : runs_) run->DaemonStoodStill(now_);
  replicas_.DaemonStoodStill(time);
}

// --- news and other nodes ---

void NodeCore::Impl::SpreadNews() {
  mesh_.SpreadNews([this] { return runs_.Hosts(); });
}

void NodeCore::Impl::TellHosts() {
  mesh_.SyncSoon([this] { return runs_.Hosts(); });
}

void NodeCore::Impl::Synced(const SyncMessage& message) {
  for (const RunState& state : message.runs) run_merging_.Merge(message.self, state);
  transfers_.Merge(message);
  mailboxes_.Follow();
  joining_.TellInvitations();
  replicas_.EndMeetings();
  steering_.Merge(message);
  steer_calls_.AnswerFinished();
}

// No process speaks for a founder that no node has claimed, or whose node has a new process.
bool NodeCore::Impl::IsReachable(const Member& member) const {
  return IsLive(member.info.state) && SpeaksForItself(member);
}

bool NodeCore::Impl::HasPath(const Member& member) const {
  return IsLive(member.info.state) && mesh_.HasPath(member.node, member.session);
}

}  // namespace weightmesh
