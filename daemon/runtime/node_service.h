// NodeService: answers the calls of the control plane on the core's thread.
#pragma once

#include <functional>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include "absl/time/time.h"
#include "daemon/control/mesh/mesh_source.h"
#include "daemon/control/peer/peer_handler.h"
#include "daemon/control/tls/own_certificate.h"
#include "daemon/runtime/attach/trainers.h"
#include "daemon/runtime/doctor/doctor.h"
#include "daemon/runtime/log/journal.h"
#include "daemon/runtime/loop/core_loop.h"
#include "daemon/runtime/loop/data_plane.h"
#include "daemon/runtime/loop/executor.h"
#include "daemon/runtime/reach/router.h"

namespace weightmesh {

// Any thread may call the methods; each one posts a task to the executor. Before Serve, the answer
// is the reason why the daemon does not serve yet.
class NodeService final : public MeshSource, public PeerHandler, public PipeHandler {
 public:
  template <typename T>
  using Done = std::function<void(absl::StatusOr<T>)>;

  // `executor` must outlive this. `certificate` is null without TLS.
  NodeService(v1::DaemonConfig config, std::string version, Executor* executor,
              std::shared_ptr<const OwnCertificate> certificate = nullptr);

  // Sets that reason. Call it on the thread that runs the executor.
  void set_not_serving_reason(std::string why) { not_serving_reason_ = std::move(why); }
  // The pointers must be valid as long as the executor runs.
  void Serve(CoreLoop* loop, DataPlane* data_plane, Trainers* trainers, Doctor* doctor,
             Router* router);

  // The events for ListEvents. Use it on the core's thread.
  Journal& journal() { return journal_; }

  // MeshSource.
  void Topology(std::string run_id, Done<TopologySnapshot> done) override;
  void Stats(std::string run_id, bool with_segments, Done<StatsReport> done) override;
  void Schedule(std::string run_id, Round round, SegmentId segment,
                Done<ScheduleSnapshot> done) override;
  void Runs(Done<std::vector<RunSnapshot>> done) override;
  void Progress(std::string run_id, bool is_watched, Done<std::vector<RunProgress>> done) override;
  void Links(Done<LinksReport> done) override;
  void Config(Done<ConfigReport> done) override;
  void Events(uint64_t after, Done<EventsReport> done) override;
  void Trace(uint64_t after, Done<v1::TraceReply> done) override;
  void Drain(absl::Duration deadline, Done<std::vector<ReplicaSnapshot>> done) override;
  void Steer(SteerRequest request, Done<SteerResult> done) override;
  void Examine(Done<v1::Examination> done) override;
  void WhyNotReady(Done<std::string> done) override;

  // PeerHandler.
  void OnSync(SyncMessage message, Done<SyncMessage> done) override;
  void OnGossip(swim::Message message, Done<swim::Message> done) override;
  void OnIndirectProbe(IndirectProbeQuery query, Done<IndirectProbeResult> done) override;
  void OnProbe(NodeInfo peer, Done<NodeInfo> done) override;
  void OnConnect(LinkOffer offer, Done<LinkOffer> done) override;
  void OnGetSchema(SchemaQuery query, Done<SchemaPart> done) override;
  void OnGetBlob(std::string run_id, Done<std::string> done) override;
  void OnTryBack(v1::TryBackRequest request, Done<v1::TryBackReply> done) override;
  void OnMemberMessage(std::shared_ptr<const collective::MemberMessage> message,
                       Done<v1::MemberReply> done) override;

  // PipeHandler.
  void OnPipe(PipeRequest request, std::shared_ptr<Pipe> pipe, Greet greet) override;
  void OnAwaitTunnels(NodeInfo guest, NodeId meant_for, Done<TunnelTickets> done) override;

  // Pass the core's answers to the callers. Called on the core's thread.
  void Answer(const AnswerGossip& action);
  void Answer(const swim::AnswerIndirectProbe& action);
  void Answer(const AnswerSteer& action);

 private:
  template <typename T>
  void Ask(Done<T> done, std::function<absl::StatusOr<T>()> answer);
  // The same for answers that come later: `ask` passes `done` on.
  template <typename T>
  void AskLater(Done<T> done, std::function<void(Done<T>)> ask);
  absl::Status CheckRun(const std::string& run_id) const;
  // Checks that a call for `callee` is meant for this daemon. Called on the core's thread.
  absl::Status CheckCallee(NodeId callee) const;

  const v1::DaemonConfig config_;
  const std::string version_;
  Executor* const executor_;
  const std::shared_ptr<const OwnCertificate> certificate_;
  const absl::Time started_at_;
  std::string not_serving_reason_ = "the daemon did not start";
  CoreLoop* loop_ = nullptr;
  DataPlane* data_plane_ = nullptr;
  Trainers* trainers_ = nullptr;
  Doctor* doctor_ = nullptr;
  Router* router_ = nullptr;
  Journal journal_;
  // Calls that the core has not answered yet. Used on the core's thread.
  std::map<swim::CallId, Done<swim::Message>> gossip_;
  std::map<swim::CallId, Done<IndirectProbeResult>> indirect_probes_;
  std::map<uint64_t, Done<SteerResult>> steer_calls_;
  uint64_t last_call_ = 0;
};

}  // namespace weightmesh
