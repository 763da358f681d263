// MeshSource: the interface by which the gRPC and HTTP servers, on their threads, ask the core.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/snapshot.h"
#include "daemon/transport/transport.h"
#include "proto/weightmesh/v1/daemon_config.pb.h"
#include "proto/weightmesh/v1/doctor.pb.h"
#include "proto/weightmesh/v1/trace.pb.h"

namespace weightmesh {

struct ReplicaStatsReport {
  ReplicaStatsSnapshot snapshot;
  std::vector<ReportedScalar> scalars;
  std::string snapshot_memory;  // as in mesh.proto
  std::string snapshot_memory_reason;
  absl::Time checkpoint_at = absl::UnixEpoch();  // by the system's clock; the epoch: there is none
};

struct StatsReport {
  NodeId node;
  absl::Duration uptime;
  FrameRefusals frames_refused{};  // by FrameRefusal
  uint64_t answers_unasked = 0;    // Transport::answers_unasked()
  std::vector<ReplicaStatsReport> replicas;
  uint64_t nodes_lost = 0;                                         // NodeCore::nodes_lost()
  std::map<std::string, std::vector<RunScalar>> run_scalars = {};  // by run_id
  absl::Time certificate_ends = absl::InfiniteFuture();            // infinite: there is none
};

// Where the snapshots of a replica of this daemon lie, and why.
struct SnapshotPlaceReport {
  std::string run_id;
  std::string replica_name;
  std::string memory;  // as in mesh.proto
  std::string reason;
};

struct LinksReport {
  std::vector<LinkSnapshot> links;
  std::vector<PathReport> paths;  // joined by PathReport::peer
  std::map<NodeId, FrameRefusals> frames_refused;
  std::vector<SnapshotPlaceReport> snapshots;
  // As in links.proto.
  uint64_t control_calls = 0;
  uint64_t control_bytes_sent = 0;
  uint64_t control_bytes_received = 0;
  std::string unused_rdma = {};
};

struct ConfigReport {
  v1::DaemonConfig config;  // defaults filled in
  std::string version;      // weightmeshd --version
  std::map<std::string, std::string> transport_settings;
  std::vector<RunSnapshot> runs;
  absl::Duration detection_time;  // NodeCore::detection_time()
};

// Something that happened, for people.
struct MeshEvent {
  uint64_t sequence = 0;  // counts from 1
  absl::Time at;          // by the system's clock
  bool warning = false;
  std::string text;
};

struct EventsReport {
  std::vector<MeshEvent> events;
  uint64_t lost = 0;  // requested events that the daemon no longer has
  uint64_t last_sequence = 0;
};

// Several threads call the methods at the same time, also from inside a `done`. The methods
// must not block. Each calls `done` at most once, on any thread, perhaps before it returns; with
// ResourceExhausted if the core's queue is full. If `done` is destroyed without a call, the answer
// is UNAVAILABLE.
class MeshSource {
 public:
  template <typename T>
  using Done = std::function<void(absl::StatusOr<T>)>;

  virtual ~MeshSource() = default;

  // An empty run_id means all runs. NotFound if the run is unknown; the service adds the known
  // ones.
  virtual void Topology(std::string run_id, Done<TopologySnapshot> done) = 0;
  // Without `with_segments`, ReplicaStatistics::segments may be left empty.
  virtual void Stats(std::string run_id, bool with_segments, Done<StatsReport> done) = 0;
  // As for NodeCore::ScheduleOf.
  virtual void Schedule(std::string run_id, Round round, SegmentId segment,
                        Done<ScheduleSnapshot> done) = 0;
  virtual void Runs(Done<std::vector<RunSnapshot>> done) = 0;
  // `is_watched`: a person looks, so the daemon renews its figures more often for a while.
  virtual void Progress(std::string run_id, bool is_watched,
                        Done<std::vector<RunProgress>> done) = 0;
  virtual void Links(Done<LinksReport> done) = 0;
  virtual void Config(Done<ConfigReport> done) = 0;
  // Events with a sequence higher than `after`.
  virtual void Events(uint64_t after, Done<EventsReport> done) = 0;
  // As for MeshService.Trace.
  virtual void Trace(uint64_t after, Done<v1::TraceReply> done) = 0;
  // As for MeshService.Drain; returns the replicas that leave. A zero `deadline`: the configured
  // one.
  virtual void Drain(absl::Duration deadline, Done<std::vector<ReplicaSnapshot>> done) = 0;
  // As for the methods of MeshService with the names of SteerAction.
  virtual void Steer(SteerRequest request, Done<SteerResult> done) = 0;
  // As for MeshService.Examine.
  virtual void Examine(Done<v1::Examination> done) = 0;
  // Why trainers cannot attach, for people; empty: they can.
  virtual void WhyNotReady(Done<std::string> done) = 0;
};

}  // namespace weightmesh
