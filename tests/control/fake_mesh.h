// Fakes in place of the core behind the gRPC services. They answer at once with data from
// samples.h.
#pragma once

#include <functional>
#include <string>
#include <vector>

#include "absl/base/thread_annotations.h"
#include "absl/status/status.h"
#include "daemon/control/mesh/mesh_source.h"
#include "daemon/control/peer/peer_handler.h"
#include "daemon/core/base/mutex.h"

namespace weightmesh::testing {

// Knows only the run "letters", which has two segments. Used from any thread.
class FakeMeshSource : public MeshSource {
 public:
  void Topology(std::string run_id, Done<TopologySnapshot> done) override;
  void Stats(std::string run_id, bool with_segments, Done<StatsReport> done) override;
  void Schedule(std::string run_id, Round round, SegmentId segment,
                Done<ScheduleSnapshot> done) override;
  void Runs(Done<std::vector<RunSnapshot>> done) override;
  void Progress(std::string run_id, bool is_watched, Done<std::vector<RunProgress>> done) override;
  void Links(Done<LinksReport> done) override;
  void Config(Done<ConfigReport> done) override;
  // Answers with SampleEvents, without those up to `after`.
  void Events(uint64_t after, Done<EventsReport> done) override;
  // Answers with one event: replica 0 has published round `after` + 1.
  void Trace(uint64_t after, Done<v1::TraceReply> done) override;
  // Replica 0 leaves at once. Its left_at is the deadline in seconds.
  void Drain(absl::Duration deadline, Done<std::vector<ReplicaSnapshot>> done) override;
  // Answers with one replica and one node. Their names are the request's, and the step is its wait
  // in seconds.
  void Steer(SteerRequest request, Done<SteerResult> done) override;
  void Examine(Done<v1::Examination> done) override;
  // Ready until Drain.
  void WhyNotReady(Done<std::string> done) override;

  // From now on answers everything with this error.
  void FailWith(absl::Status failure);

 private:
  template <typename T>
  void Answer(const T& sample, const Done<T>& done);

  Mutex mutex_;
  absl::Status failure_ ABSL_GUARDED_BY(mutex_);
  bool drained_ ABSL_GUARDED_BY(mutex_) = false;
};

// Answers with the samples, and refuses transports other than "ucx".
class FakePeerHandler : public PeerHandler {
 public:
  void OnSync(SyncMessage message, Done<SyncMessage> done) override;
  void OnGossip(swim::Message message, Done<swim::Message> done) override;
  // SampleNode(1) answers the probe.
  void OnIndirectProbe(IndirectProbeQuery query, Done<IndirectProbeResult> done) override;
  void OnProbe(NodeInfo peer, Done<NodeInfo> done) override;
  void OnConnect(LinkOffer offer, Done<LinkOffer> done) override;
  // Knows only the schema with digest (1, 2). It has two tensors, and each part holds one.
  void OnGetSchema(SchemaQuery query, Done<SchemaPart> done) override;
  // Knows only the blob of the run "run".
  void OnGetBlob(std::string run_id, Done<std::string> done) override;
  // Reaches the control address, and no data address.
  void OnTryBack(v1::TryBackRequest request, Done<v1::TryBackReply> done) override;
  void OnMemberMessage(std::shared_ptr<const collective::MemberMessage> /*message*/,
                       Done<v1::MemberReply> done) override {
    done(v1::MemberReply());
  }
};

}  // namespace weightmesh::testing
