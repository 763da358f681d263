// MeshClient: calls MeshService of one daemon, and waits for the answer. Used from one thread.
#pragma once

#include <functional>
#include <memory>
#include <string>

#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/control/tls/tls_files.h"
#include "proto/weightmesh/v1/mesh.pb.h"

namespace weightmesh::ctl {

// Every call returns within `timeout`, except WatchTopology and WatchStats. Errors are written for
// people and name the cure: Unavailable when nothing answers at the address, DeadlineExceeded, or
// the daemon's own error, such as NotFound for an unknown run.
class MeshClient {
 public:
  // Speaks plaintext if `tls` is null. InvalidArgument when `address` is not "host:port".
  static absl::StatusOr<MeshClient> Create(const std::string& address, absl::Duration timeout,
                                           std::shared_ptr<const TlsMaterial> tls = nullptr);
  ~MeshClient();
  MeshClient(MeshClient&&) noexcept;
  MeshClient& operator=(MeshClient&&) noexcept;

  absl::StatusOr<v1::Topology> GetTopology(const v1::GetTopologyRequest& request);
  absl::StatusOr<v1::Progress> GetProgress(const v1::GetProgressRequest& request);
  absl::StatusOr<v1::Stats> GetStats(const v1::GetStatsRequest& request);
  absl::StatusOr<v1::ScheduleTable> GetSchedule(const v1::GetScheduleRequest& request);
  absl::StatusOr<v1::EffectiveConfig> GetConfig();
  absl::StatusOr<v1::RunList> ListRuns();
  absl::StatusOr<v1::LinkList> ListLinks();
  absl::StatusOr<v1::EventList> ListEvents(const v1::ListEventsRequest& request);
  absl::StatusOr<v1::TraceReply> Trace(const v1::TraceRequest& request);
  absl::StatusOr<v1::DrainReply> Drain(const v1::DrainRequest& request);
  // These may take the request's wait_ms longer than the others.
  absl::StatusOr<v1::SaveReply> Checkpoint(const v1::CheckpointRequest& request);
  absl::StatusOr<v1::SaveReply> Stop(const v1::StopRequest& request);
  absl::StatusOr<v1::MachineReply> Evict(const v1::EvictRequest& request);
  absl::StatusOr<v1::MachineReply> Admit(const v1::AdmitRequest& request);
  absl::StatusOr<v1::MachineReply> Undrain(const v1::UndrainRequest& request);
  // May take 30 s longer than the others.
  absl::StatusOr<v1::Examination> Examine();

  // Passes each event to `on_event`. Returns OK when `on_event` or `go_on` returns false; `go_on`
  // is called many times a second. Returns an error when the events end, or when the first one does
  // not come within `timeout`.
  template <typename Event>
  using OnEvent = std::function<bool(const Event& event)>;
  using GoOn = std::function<bool()>;
  absl::Status WatchTopology(const v1::WatchTopologyRequest& request,
                             const OnEvent<v1::TopologyEvent>& on_event, const GoOn& go_on);
  absl::Status WatchStats(const v1::WatchStatsRequest& request,
                          const OnEvent<v1::StatsEvent>& on_event, const GoOn& go_on);

 private:
  class Impl;
  explicit MeshClient(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

}  // namespace weightmesh::ctl
