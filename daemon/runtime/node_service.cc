// Runs each call as one task on the core's thread.
#include "daemon/runtime/node_service.h"

#include <memory>
#include <utility>

#include "absl/status/status.h"
#include "absl/strings/str_cat.h"
#include "absl/time/clock.h"
#include "daemon/control/peer/control_traffic.h"
#include "daemon/core/messages/member_message.h"
#include "daemon/runtime/trace_reply.h"

namespace weightmesh {
namespace {

absl::Status TooManyQuestions() {
  return absl::ResourceExhaustedError(
      "the daemon has too many waiting calls, or is stopping; ask again later");
}

}  // namespace

NodeService::NodeService(v1::DaemonConfig config, std::string version, Executor* executor,
                         std::shared_ptr<const OwnCertificate> certificate)
    : config_(std::move(config)),
      version_(std::move(version)),
      executor_(executor),
      certificate_(std::move(certificate)),
      started_at_(Executor::Now()) {}

void NodeService::Serve(CoreLoop* loop, DataPlane* data_plane, Trainers* trainers, Doctor* doctor,
                        Router* router) {
  loop_ = loop;
  data_plane_ = data_plane;
  trainers_ = trainers;
  doctor_ = doctor;
  router_ = router;
}

template <typename T>
void NodeService::Ask(Done<T> done, std::function<absl::StatusOr<T>()> answer) {
  auto shared = std::make_shared<Done<T>>(std::move(done));
  const bool posted = executor_->PostQuestion([this, shared, answer = std::move(answer)] {
    if (loop_ == nullptr) return (*shared)(absl::UnavailableError(not_serving_reason_));
    (*shared)(answer());
  });
  if (!posted) (*shared)(TooManyQuestions());
}

template <typename T>
void NodeService::AskLater(Done<T> done, std::function<void(Done<T>)> ask) {
  const bool posted = executor_->PostQuestion([this, done, ask = std::move(ask)] {
    if (loop_ == nullptr) return done(absl::UnavailableError(not_serving_reason_));
    ask(done);
  });
  if (!posted) done(TooManyQuestions());
}

absl::Status NodeService::CheckRun(const std::string& run_id) const {
  if (run_id.empty() || loop_->core().HasRun(run_id)) return absl::OkStatus();
  return absl::NotFoundError(absl::StrCat("no run named '", run_id, "' here"));
}

void NodeService::Topology(std::string run_id, Done<TopologySnapshot> done) {
  Ask<TopologySnapshot>(std::move(done), [this, run_id]() -> absl::StatusOr<TopologySnapshot> {
    if (absl::Status known = CheckRun(run_id); !known.ok()) return known;
    return loop_->core().Topology(Executor::Now(), run_id);
  });
}

void NodeService::Stats(std::string run_id, bool with_segments, Done<StatsReport> done) {
  Ask<StatsReport>(std::move(done), [=, this]() -> absl::StatusOr<StatsReport> {
    if (absl::Status known = CheckRun(run_id); !known.ok()) return known;
    StatsReport report;
    report.node = loop_->core().self().node_id;
    report.uptime = Executor::Now() - started_at_;
    if (certificate_ != nullptr) report.certificate_ends = certificate_->Get()->valid_until;
    report.answers_unasked = data_plane_->answers_unasked();
    report.nodes_lost = loop_->core().nodes_lost();
    for (const auto& [peer, counts] : data_plane_->frames_refused()) {
      for (size_t k = 0; k < counts.size(); ++k) report.frames_refused[k] += counts[k];
    }
    for (ReplicaStatsSnapshot& snapshot : loop_->core().Stats(run_id)) {
      if (!with_segments) snapshot.statistics.segments.clear();
      ReplicaStatsReport replica;
      for (auto& [name, value] : trainers_->Scalars(snapshot.attach)) {
        replica.scalars.push_back(ReportedScalar{name, value});
      }
      Trainers::SnapshotPlace place = trainers_->SnapshotsOf(snapshot.attach);
      replica.snapshot_memory = std::move(place.memory);
      replica.snapshot_memory_reason = std::move(place.reason);
      if (!snapshot.trainer.checkpoint_path.empty()) {
        replica.checkpoint_at = absl::Now() - snapshot.trainer.checkpoint_age;
      }
      replica.snapshot = std::move(snapshot);
      report.replicas.push_back(std::move(replica));
    }
    for (RunSnapshot& run : loop_->core().Runs()) {
      if (!run_id.empty() && run.run_id != run_id) continue;
      report.run_scalars[run.run_id] = std::move(run.scalars);
    }
    return report;
  });
}

void NodeService::Schedule(std::string run_id, Round round, SegmentId segment,
                           Done<ScheduleSnapshot> done) {
  Ask<ScheduleSnapshot>(std::move(done),
                        [=, this] { return loop_->core().ScheduleOf(run_id, round, segment); });
}

void NodeService::Runs(Done<std::vector<RunSnapshot>> done) {
  Ask<std::vector<RunSnapshot>>(std::move(done), [this] { return loop_->core().Runs(); });
}

void NodeService::Progress(std::string run_id, bool is_watched,
                           Done<std::vector<RunProgress>> done) {
  using Answer = std::vector<RunProgress>;
  Ask<Answer>(std::move(done), [=, this]() -> absl::StatusOr<Answer> {
    if (absl::Status known = CheckRun(run_id); !known.ok()) return known;
    if (is_watched) loop_->Feed(ProgressWatched{});
    return loop_->core().Progress(run_id);
  });
}

void NodeService::Links(Done<LinksReport> done) {
  Ask<LinksReport>(std::move(done), [this] {
    const ControlTraffic& control = ControlTraffic::OfProcess();
    LinksReport report{
        loop_->core().Links(), data_plane_->Paths(), data_plane_->frames_refused(), {},
        control.calls,         control.bytes_sent,   control.bytes_received};
    report.unused_rdma = data_plane_->unused_rdma();
    for (const ReplicaStatsSnapshot& replica : loop_->core().Stats("")) {
      Trainers::SnapshotPlace place = trainers_->SnapshotsOf(replica.attach);
      if (place.memory.empty()) continue;
      report.snapshots.push_back(
          {replica.run_id, replica.info.name, std::move(place.memory), std::move(place.reason)});
    }
    return report;
  });
}

void NodeService::Config(Done<ConfigReport> done) {
  Ask<ConfigReport>(std::move(done), [this] {
    return ConfigReport{config_, version_, data_plane_->settings(), loop_->core().Runs(),
                        loop_->core().detection_time()};
  });
}

void NodeService::Events(uint64_t after, Done<EventsReport> done) {
  Ask<EventsReport>(std::move(done), [this, after] { return journal_.After(after); });
}

void NodeService::Trace(uint64_t after, Done<v1::TraceReply> done) {
  Ask<v1::TraceReply>(std::move(done), [this, after] {
    const absl::Time now = Executor::Now();
    return MakeTraceReply(now, loop_->tracer().After(now, after), loop_->core().Stats(""));
  });
}

void NodeService::Drain(absl::Duration deadline, Done<std::vector<ReplicaSnapshot>> done) {
  DrainRequested drain{deadline};
  if (deadline == absl::ZeroDuration()) {
    drain.deadline = absl::Milliseconds(static_cast<int64_t>(config_.drain_deadline_ms()));
    drain.follows_progress = config_.drain_follows_progress();
  }
  Ask<std::vector<ReplicaSnapshot>>(std::move(done), [this, drain] {
    loop_->Feed(drain);
    TopologySnapshot topology = loop_->core().Topology(Executor::Now(), "");
    std::erase_if(topology.replicas, [&](const ReplicaSnapshot& replica) {
      return replica.node != topology.self || !IsLive(replica.info.state);
    });
    return std::move(topology.replicas);
  });
}

void NodeService::Steer(SteerRequest request, Done<SteerResult> done) {
  AskLater<SteerResult>(std::move(done), [this, request = std::move(request)](auto later) {
    steer_calls_.emplace(++last_call_, std::move(later));
    loop_->Feed(SteerRequested{last_call_, request});
  });
}

void NodeService::Answer(const AnswerSteer& action) {
  if (auto call = steer_calls_.extract(action.call)) call.mapped()(action.result);
}

void NodeService::Examine(Done<v1::Examination> done) {
  AskLater<v1::Examination>(std::move(done),
                            [this](auto later) { doctor_->Examine(std::move(later)); });
}

void NodeService::WhyNotReady(Done<std::string> done) {
  Ask<std::string>(std::move(done), [this] {
    if (loop_->core().is_evicted()) {
      return "an operator has evicted this machine: it accepts no trainer until it is admitted";
    }
    return loop_->core().is_draining() ? "the daemon drains: its replicas leave, and it accepts no "
                                         "trainer until it is undrained or restarted"
                                       : "";
  });
}

// A daemon of another mesh can get the address of a dead daemon. If it answered calls for the dead
// one, the two meshes would become one.
absl::Status NodeService::CheckCallee(NodeId callee) const {
  const NodeId self = loop_->core().self().node_id;
  if (callee.IsZero() || callee == self) return absl::OkStatus();
  return absl::NotFoundError(absl::StrCat("another daemon is at this address now: node ",
                                          self.ToString(), ", not ", callee.ToString()));
}

void NodeService::OnSync(SyncMessage message, Done<SyncMessage> done) {
  Ask<SyncMessage>(
      std::move(done), [this, message = std::move(message)]() -> absl::StatusOr<SyncMessage> {
        if (absl::Status here = CheckCallee(message.meant_for); !here.ok()) return here;
        loop_->Feed(SyncReceived{message});
        if (absl::Status known = loop_->core().CheckCaller(message.self); !known.ok()) return known;
        router_->Synced(message.self, message.hints, "");
        SyncMessage answer = loop_->core().MakeSync(&message);
        answer.hints = router_->HintsFor({message.self.node_id, message.self.control_address});
        return answer;
      });
}

// The core answers by an action, perhaps later.
void NodeService::OnGossip(swim::Message message, Done<swim::Message> done) {
  const auto refuse = done;
  const bool posted = executor_->PostQuestion(
      [this, message = std::move(message), done = std::move(done)]() mutable {
        if (loop_ == nullptr) return done(absl::UnavailableError(not_serving_reason_));
        if (absl::Status here = CheckCallee(message.meant_for); !here.ok()) return done(here);
        const swim::CallId call{++last_call_};
        gossip_.emplace(call, std::move(done));
        loop_->Feed(GossipReceived{call, std::move(message)});
      });
  if (!posted) refuse(TooManyQuestions());
}

void NodeService::OnIndirectProbe(IndirectProbeQuery query, Done<IndirectProbeResult> done) {
  const auto refuse = done;
  const bool posted =
      executor_->PostQuestion([this, query = std::move(query), done = std::move(done)]() mutable {
        if (loop_ == nullptr) return done(absl::UnavailableError(not_serving_reason_));
        if (absl::Status here = CheckCallee(query.message.meant_for); !here.ok()) return done(here);
        const swim::CallId call{++last_call_};
        indirect_probes_.emplace(call, std::move(done));
        loop_->Feed(IndirectProbeReceived{call, std::move(query.target), query.timeout,
                                          std::move(query.message)});
      });
  if (!posted) refuse(TooManyQuestions());
}

void NodeService::Answer(const AnswerGossip& action) {
  if (auto gossip = gossip_.extract(action.call)) return gossip.mapped()(action.answer);
  if (auto probe = indirect_probes_.extract(action.call)) {
    probe.mapped()(action.answer.status());
  }
}

void NodeService::Answer(const swim::AnswerIndirectProbe& action) {
  if (auto probe = indirect_probes_.extract(action.call)) {
    probe.mapped()(IndirectProbeResult{action.message, action.ack});
  }
}

void NodeService::OnMemberMessage(std::shared_ptr<const collective::MemberMessage> message,
                                  Done<v1::MemberReply> done) {
  Ask<v1::MemberReply>(std::move(done), [this, message]() -> absl::StatusOr<v1::MemberReply> {
    if (absl::Status here = CheckCallee(message->meant_for); !here.ok()) return here;
    if (!loop_->core().Knows(message->self.node_id)) return absl::AbortedError("sync first");
    loop_->Feed(MemberMessageReceived{message});
    return v1::MemberReply();
  });
}

void NodeService::OnProbe(NodeInfo, Done<NodeInfo> done) {
  Ask<NodeInfo>(std::move(done), [this] { return loop_->core().self(); });
}

void NodeService::OnConnect(LinkOffer offer, Done<LinkOffer> done) {
  Ask<LinkOffer>(std::move(done), [this, offer]() -> absl::StatusOr<LinkOffer> {
    if (absl::Status here = CheckCallee(offer.meant_for); !here.ok()) return here;
    if (absl::Status known = loop_->core().CheckLinkOffer(offer.self); !known.ok()) return known;
    loop_->Feed(LinkOffered{offer.self});
    if (!loop_->core().Knows(offer.self.node_id)) {
      return absl::ResourceExhaustedError(
          "this daemon knows as many daemons as limits.nodes_max allows; raise the limit");
    }
    if (absl::Status linked = data_plane_->Accept(offer); !linked.ok()) {
      if (absl::IsAlreadyExists(linked)) loop_->Feed(LinkDoubted{offer.self.node_id});
      return linked;
    }
    // Does not report the link as ready: the caller accepts our frames only when it has this reply.
    // This daemon's own Connect to the caller will show that.
    return data_plane_->OfferTo(offer.self.node_id);
  });
}

void NodeService::OnGetSchema(SchemaQuery query, Done<SchemaPart> done) {
  Ask<SchemaPart>(std::move(done), [this, query] { return trainers_->SchemaPartFor(query); });
}

void NodeService::OnGetBlob(std::string run_id, Done<std::string> done) {
  Ask<std::string>(std::move(done), [this, run_id] { return trainers_->BlobFor(run_id); });
}

void NodeService::OnTryBack(v1::TryBackRequest request, Done<v1::TryBackReply> done) {
  AskLater<v1::TryBackReply>(
      std::move(done), [this, request = std::move(request)](Done<v1::TryBackReply> later) {
        const NodeId callee{request.meant_for().high(), request.meant_for().low()};
        if (absl::Status here = CheckCallee(callee); !here.ok()) return later(here);
        doctor_->TryBack(request, std::move(later));
      });
}

void NodeService::OnPipe(PipeRequest request, std::shared_ptr<Pipe> pipe, Greet greet) {
  executor_->PostQuestion([this, request = std::move(request), pipe = std::move(pipe),
                           greet = std::move(greet)]() mutable {
    if (loop_ == nullptr) return;
    const absl::Status here = CheckCallee(request.meant_for);
    if (!here.ok()) return pipe->Close(here);
    router_->OnPipe(request, std::move(pipe), greet);
  });
}

void NodeService::OnAwaitTunnels(NodeInfo guest, NodeId meant_for, Done<TunnelTickets> done) {
  AskLater<TunnelTickets>(std::move(done), [=, this](Done<TunnelTickets> later) {
    if (absl::Status here = CheckCallee(meant_for); !here.ok()) return later(here);
    router_->OnAwaitTunnels(guest, std::move(later));
  });
}

}  // namespace weightmesh
