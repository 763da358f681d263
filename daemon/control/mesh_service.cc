// MeshService on gRPC's callback API.
#include "daemon/control/mesh_service.h"

#include <grpcpp/grpcpp.h>

#include <algorithm>
#include <memory>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/control/base/unary_reply.h"
#include "daemon/control/mesh/convert_mesh.h"
#include "daemon/control/watch/watches.h"
#include "proto/weightmesh/v1/mesh.grpc.pb.h"

namespace weightmesh {
namespace {

constexpr uint64_t kDrainDeadlineMaxMs = 3'600'000;
constexpr uint64_t kSteerWaitMaxMs = 3'600'000;
constexpr uint64_t kSteerWaitDefaultMs = 60'000;

template <typename Response>
using Reply = std::shared_ptr<UnaryReply<Response>>;

template <typename Response>
Reply<Response> MakeReply(Response* response) {
  return std::make_shared<UnaryReply<Response>>(response);
}

// A callback that answers with the converted report.
template <typename Response>
auto SendTo(const Reply<Response>& reply) {
  return [reply](auto report) {
    if (!report.ok()) return reply->Fail(report.status());
    reply->Send(ToProto(*report));
  };
}

// The same for a source that answers with the message itself.
template <typename Response>
auto PassTo(const Reply<Response>& reply) {
  return [reply](absl::StatusOr<Response> answer) {
    if (!answer.ok()) return reply->Fail(answer.status());
    reply->Send(*std::move(answer));
  };
}

// Watches write bytes, so that they can share them; all other methods write messages.
using Service = v1::MeshService::WithRawCallbackMethod_WatchTopology<
    v1::MeshService::WithRawCallbackMethod_WatchStats<v1::MeshService::CallbackService>>;

class MeshServiceImpl final : public Service {
 public:
  MeshServiceImpl(MeshSource* source, Watches* watches) : source_(source), watches_(watches) {}

  grpc::ServerUnaryReactor* GetTopology(grpc::CallbackServerContext*,
                                        const v1::GetTopologyRequest* request,
                                        v1::Topology* response) override {
    const Reply<v1::Topology> reply = MakeReply(response);
    source_->Topology(request->run_id(), [this, reply, run_id = request->run_id()](
                                             absl::StatusOr<TopologySnapshot> topology) {
      if (!topology.ok()) return Fail(reply, run_id, topology.status());
      reply->Send(ToProtoWithTraffic(*topology));
    });
    return reply->reactor();
  }

  grpc::ServerUnaryReactor* GetProgress(grpc::CallbackServerContext*,
                                        const v1::GetProgressRequest* request,
                                        v1::Progress* response) override {
    const Reply<v1::Progress> reply = MakeReply(response);
    source_->Progress(request->run_id(), /*is_watched=*/true,
                      [this, reply, asked = *request](const auto& runs) {
                        if (!runs.ok()) return Fail(reply, asked.run_id(), runs.status());
                        reply->Send(ToProto(*runs, asked.with_curve()));
                      });
    return reply->reactor();
  }

  grpc::ServerUnaryReactor* GetStats(grpc::CallbackServerContext*,
                                     const v1::GetStatsRequest* request,
                                     v1::Stats* response) override {
    const Reply<v1::Stats> reply = MakeReply(response);
    const bool with_segments = request->with_segments();
    source_->Stats(request->run_id(), with_segments,
                   [this, reply, with_segments,
                    run_id = request->run_id()](absl::StatusOr<StatsReport> report) {
                     if (!report.ok()) return Fail(reply, run_id, report.status());
                     reply->Send(ToProto(*report, with_segments));
                   });
    return reply->reactor();
  }

  grpc::ServerUnaryReactor* GetSchedule(grpc::CallbackServerContext*,
                                        const v1::GetScheduleRequest* request,
                                        v1::ScheduleTable* response) override {
    const Reply<v1::ScheduleTable> reply = MakeReply(response);
    const SegmentId segment{request->segment()};
    source_->Schedule(
        request->run_id(), Round{request->round()}, segment,
        [this, reply, segment, run_id = request->run_id()](absl::StatusOr<ScheduleSnapshot> table) {
          if (!table.ok()) return Fail(reply, run_id, table.status());
          reply->Send(ToProto(*table, run_id, segment));
        });
    return reply->reactor();
  }

  grpc::ServerUnaryReactor* GetConfig(grpc::CallbackServerContext*, const v1::GetConfigRequest*,
                                      v1::EffectiveConfig* response) override {
    const Reply<v1::EffectiveConfig> reply = MakeReply(response);
    source_->Config(SendTo(reply));
    return reply->reactor();
  }

  grpc::ServerUnaryReactor* ListRuns(grpc::CallbackServerContext*, const v1::ListRunsRequest*,
                                     v1::RunList* response) override {
    const Reply<v1::RunList> reply = MakeReply(response);
    source_->Runs(SendTo(reply));
    return reply->reactor();
  }

  grpc::ServerUnaryReactor* ListLinks(grpc::CallbackServerContext*, const v1::ListLinksRequest*,
                                      v1::LinkList* response) override {
    const Reply<v1::LinkList> reply = MakeReply(response);
    source_->Links(SendTo(reply));
    return reply->reactor();
  }

  grpc::ServerUnaryReactor* ListEvents(grpc::CallbackServerContext*,
                                       const v1::ListEventsRequest* request,
                                       v1::EventList* response) override {
    const Reply<v1::EventList> reply = MakeReply(response);
    source_->Events(request->after(), SendTo(reply));
    return reply->reactor();
  }

  grpc::ServerUnaryReactor* Trace(grpc::CallbackServerContext*, const v1::TraceRequest* request,
                                  v1::TraceReply* response) override {
    const Reply<v1::TraceReply> reply = MakeReply(response);
    source_->Trace(request->after(), PassTo(reply));
    return reply->reactor();
  }

  grpc::ServerUnaryReactor* Drain(grpc::CallbackServerContext*, const v1::DrainRequest* request,
                                  v1::DrainReply* response) override {
    const Reply<v1::DrainReply> reply = MakeReply(response);
    if (request->deadline_ms() > kDrainDeadlineMaxMs) {
      reply->Fail(absl::InvalidArgumentError(
          absl::StrCat("DrainRequest.deadline_ms is ", request->deadline_ms(),
                       "; it must be at most ", kDrainDeadlineMaxMs)));
    } else {
      source_->Drain(absl::Milliseconds(static_cast<int64_t>(request->deadline_ms())),
                     [reply](absl::StatusOr<std::vector<ReplicaSnapshot>> leaving) {
                       if (!leaving.ok()) return reply->Fail(leaving.status());
                       reply->Send(ToDrainReply(*leaving));
                     });
    }
    return reply->reactor();
  }

  grpc::ServerUnaryReactor* Checkpoint(grpc::CallbackServerContext*,
                                       const v1::CheckpointRequest* request,
                                       v1::SaveReply* response) override {
    return Steer(SteerAction::kCheckpoint, request->run_id(), request->wait_ms(), response,
                 ToSaveReply);
  }

  grpc::ServerUnaryReactor* Stop(grpc::CallbackServerContext*, const v1::StopRequest* request,
                                 v1::SaveReply* response) override {
    return Steer(SteerAction::kStop, request->run_id(), request->wait_ms(), response, ToSaveReply,
                 request->at_next_save());
  }

  grpc::ServerUnaryReactor* Evict(grpc::CallbackServerContext*, const v1::EvictRequest* request,
                                  v1::MachineReply* response) override {
    return Steer(SteerAction::kEvict, request->machine(), request->wait_ms(), response,
                 ToMachineReply);
  }

  grpc::ServerUnaryReactor* Admit(grpc::CallbackServerContext*, const v1::AdmitRequest* request,
                                  v1::MachineReply* response) override {
    return Steer(SteerAction::kAdmit, request->machine(), request->wait_ms(), response,
                 ToMachineReply);
  }

  grpc::ServerUnaryReactor* Undrain(grpc::CallbackServerContext*, const v1::UndrainRequest* request,
                                    v1::MachineReply* response) override {
    return Steer(SteerAction::kUndrain, request->machine(), request->wait_ms(), response,
                 ToMachineReply);
  }

  grpc::ServerUnaryReactor* Examine(grpc::CallbackServerContext*, const v1::ExamineRequest*,
                                    v1::Examination* response) override {
    const Reply<v1::Examination> reply = MakeReply(response);
    source_->Examine(PassTo(reply));
    return reply->reactor();
  }

  using Service::WatchStats;
  using Service::WatchTopology;

  Watches::Reactor* WatchTopology(grpc::CallbackServerContext*,
                                  const grpc::ByteBuffer* request) override {
    return watches_->WatchTopology(*request);
  }

  Watches::Reactor* WatchStats(grpc::CallbackServerContext*,
                               const grpc::ByteBuffer* request) override {
    return watches_->WatchStats(*request);
  }

 private:
  template <typename Response>
  grpc::ServerUnaryReactor* Steer(SteerAction action, const std::string& name, uint64_t wait_ms,
                                  Response* response, Response (*convert)(const SteerResult&),
                                  bool at_next_save = false) {
    const Reply<Response> reply = MakeReply(response);
    if (wait_ms > kSteerWaitMaxMs) {
      reply->Fail(absl::InvalidArgumentError(
          absl::StrCat("wait_ms is ", wait_ms, "; it must be at most ", kSteerWaitMaxMs)));
      return reply->reactor();
    }
    const auto wait = static_cast<int64_t>(wait_ms != 0 ? wait_ms : kSteerWaitDefaultMs);
    source_->Steer({action, name, absl::Milliseconds(wait), at_next_save},
                   [reply, convert](const absl::StatusOr<SteerResult>& result) {
                     if (!result.ok()) return reply->Fail(result.status());
                     reply->Send(convert(*result));
                   });
    return reply->reactor();
  }

  // Adds the known runs to a NotFound, unless the source fails.
  template <typename Response>
  void Fail(const Reply<Response>& reply, const std::string& run_id, const absl::Status& status) {
    if (status.code() != absl::StatusCode::kNotFound) return reply->Fail(status);
    source_->Runs([reply, run_id, status](absl::StatusOr<std::vector<RunSnapshot>> known) {
      reply->Fail(known.ok() ? UnknownRun(run_id, *known) : status);
    });
  }

  MeshSource* const source_;
  Watches* const watches_;
};

}  // namespace

std::unique_ptr<grpc::Service> MakeMeshService(MeshSource* source, Watches* watches) {
  return std::make_unique<MeshServiceImpl>(source, watches);
}

}  // namespace weightmesh
