// Calls by gRPC's blocking stub, and watches by a completion queue.
#include "daemon/ctl/mesh_client.h"

#include <grpcpp/grpcpp.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <utility>

#include "absl/status/status.h"
#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/base/address.h"
#include "daemon/control/base/socket_owners.h"
#include "daemon/control/channel/channel.h"
#include "daemon/control/channel/connection_failure.h"
#include "daemon/control/tls/handshake.h"
#include "daemon/core/base/clean_text.h"
#include "proto/weightmesh/v1/mesh.grpc.pb.h"

namespace weightmesh::ctl {
namespace {

constexpr int kAnswerBytesMax = 256 * 1024 * 1024;
constexpr size_t kReasonBytesMax = 1024;
constexpr std::chrono::milliseconds kGoOnInterval(50);
constexpr absl::Duration kExaminationMax = absl::Seconds(100);
constexpr absl::Duration kHandshakeLimit = absl::Seconds(3);

// Runs the operations of a gRPC stream one after the other, and waits for each.
class OneAtATime {
 public:
  explicit OneAtATime(MeshClient::GoOn go_on) : go_on_(std::move(go_on)) {}
  // gRPC requires that every operation has ended before the queue does.
  ~OneAtATime() {
    queue_.Shutdown();
    void* tag;
    bool ok;
    while (queue_.Next(&tag, &ok)) {
    }
  }

  grpc::CompletionQueue* queue() { return &queue_; }

  enum class End { kGood, kFailed, kTooLate, kStopped };
  // Waits for the last operation. Gives up at `deadline`, and when go_on_ returns false.
  End Wait(std::chrono::system_clock::time_point deadline) {
    void* tag;
    bool ok;
    while (true) {
      const auto now = std::chrono::system_clock::now();
      switch (queue_.AsyncNext(&tag, &ok, std::min(deadline, now + kGoOnInterval))) {
        case grpc::CompletionQueue::GOT_EVENT:
          return ok ? End::kGood : End::kFailed;
        case grpc::CompletionQueue::SHUTDOWN:
          return End::kFailed;
        case grpc::CompletionQueue::TIMEOUT:
          break;
      }
      if (!go_on_()) return End::kStopped;
      if (std::chrono::system_clock::now() >= deadline) return End::kTooLate;
    }
  }

 private:
  const MeshClient::GoOn go_on_;
  grpc::CompletionQueue queue_;
};

}  // namespace

class MeshClient::Impl {
 public:
  Impl(const std::string& address, absl::Duration timeout, std::shared_ptr<const TlsMaterial> tls)
      : address_(address),
        timeout_(timeout),
        tls_(std::move(tls)),
        channel_(OpenChannel(address, kAnswerBytesMax, tls_.get())),
        stub_(v1::MeshService::NewStub(channel_)) {}

  template <typename Request, typename Response>
  absl::StatusOr<Response> Ask(grpc::Status (v1::MeshService::Stub::*method)(grpc::ClientContext*,
                                                                             const Request&,
                                                                             Response*),
                               const Request& request,
                               absl::Duration work_time = absl::ZeroDuration()) {
    grpc::ClientContext context;
    context.set_deadline(std::chrono::system_clock::now() +
                         absl::ToChronoMicroseconds(timeout_ + work_time));
    Response response;
    const grpc::Status status = (stub_.get()->*method)(&context, request, &response);
    if (status.ok()) return response;
    return Explain(status);
  }

  template <typename Request, typename Event>
  absl::Status Watch(std::unique_ptr<grpc::ClientAsyncReader<Event>> (
                         v1::MeshService::Stub::*prepare)(grpc::ClientContext*, const Request&,
                                                          grpc::CompletionQueue*),
                     const Request& request, const OnEvent<Event>& on_event, const GoOn& go_on) {
    using End = OneAtATime::End;
    grpc::ClientContext context;
    Event event;
    grpc::Status status;
    std::unique_ptr<grpc::ClientAsyncReader<Event>> reader;
    OneAtATime calls(go_on);  // declared last: its operations write to the objects above
    auto deadline = std::chrono::system_clock::now() + absl::ToChronoMicroseconds(timeout_);
    reader = (stub_.get()->*prepare)(&context, request, calls.queue());
    reader->StartCall(nullptr);
    End end = calls.Wait(deadline);
    while (end == End::kGood) {
      reader->Read(&event, nullptr);
      end = calls.Wait(deadline);
      if (end == End::kGood && !on_event(event)) end = End::kStopped;
      deadline = std::chrono::system_clock::time_point::max();
    }
    if (end != End::kFailed) {
      context.TryCancel();
      return end == End::kStopped ? absl::OkStatus()
                                  : Explain(grpc::Status(grpc::StatusCode::DEADLINE_EXCEEDED, ""));
    }
    reader->Finish(&status, nullptr);
    if (calls.Wait(deadline) == End::kStopped) {
      context.TryCancel();
      return absl::OkStatus();
    }
    return Explain(status.ok() ? grpc::Status(grpc::StatusCode::UNAVAILABLE, "it ended the watch")
                               : status);
  }

 private:
  // Why no connection comes about, as far as certificates or this user are the cause; else an empty
  // string.
  std::string HandshakeFaultOf() const {
    if (channel_->GetState(false) == GRPC_CHANNEL_READY) return "";
    HostPort address = *ParseHostPort(address_);
    const HandshakeResult result =
        TryHandshake(address, tls_.get(), std::min(timeout_, kHandshakeLimit));
    if (!result.is_closed || !IsLoopbackHost(address.host)) return result.text;
    if (!IsNumericHost(address.host)) address.host = "127.0.0.1";
    const absl::StatusOr<uid_t> owner = SocketOwners().OfListener(address);
    if (!owner.ok() || *owner == geteuid() || geteuid() == 0) return result.text;
    return absl::StrCat("refuses user ", geteuid(),
                        ". Without certificates it answers only its own user ", *owner,
                        ", root and the members of its attach_group; use sudo, or join that group");
  }

  absl::Status Explain(const grpc::Status& status) const {
    const std::string said = CleanText(status.error_message(), kReasonBytesMax);
    const auto code = static_cast<absl::StatusCode>(status.error_code());
    switch (code) {
      case absl::StatusCode::kUnavailable:
        if (absl::StartsWith(said, "the daemon is not ready yet")) {
          return absl::Status(code, absl::StrCat("weightmeshd at ", address_, ": ", said));
        }
        if (const std::string fault = HandshakeFaultOf(); !fault.empty()) {
          return absl::Status(code, absl::StrCat("weightmeshd at ", address_, " ", fault));
        }
        return absl::Status(
            code, absl::StrCat("no weightmeshd answers at ", address_, " (", WhyNotConnected(said),
                               "); start it, or name another one with --daemon HOST:PORT or the "
                               "environment variable WEIGHTMESH_DAEMON"));
      case absl::StatusCode::kDeadlineExceeded:
        return absl::Status(
            code,
            absl::StrCat("weightmeshd at ", address_, " did not answer within ",
                         absl::FormatDuration(timeout_), "; --timeout-ms gives it more time"));
      case absl::StatusCode::kUnimplemented:
        return absl::Status(code, absl::StrCat("the program at ", address_,
                                               " does not know this command: it is not a "
                                               "weightmeshd, or one of another release"));
      default:
        return absl::Status(code, absl::StrCat("weightmeshd at ", address_, ": ", said));
    }
  }

  const std::string address_;
  const absl::Duration timeout_;
  const std::shared_ptr<const TlsMaterial> tls_;  // null: plaintext
  const std::shared_ptr<grpc::Channel> channel_;
  const std::unique_ptr<v1::MeshService::Stub> stub_;
};

absl::StatusOr<MeshClient> MeshClient::Create(const std::string& address, absl::Duration timeout,
                                              std::shared_ptr<const TlsMaterial> tls) {
  if (absl::StatusOr<HostPort> parsed = ParseHostPort(address); !parsed.ok()) {
    return parsed.status();
  }
  return MeshClient(std::make_unique<Impl>(address, timeout, std::move(tls)));
}

MeshClient::MeshClient(std::unique_ptr<Impl> impl) : impl_(std::move(impl)) {}
MeshClient::~MeshClient() = default;
MeshClient::MeshClient(MeshClient&&) noexcept = default;
MeshClient& MeshClient::operator=(MeshClient&&) noexcept = default;

absl::StatusOr<v1::Topology> MeshClient::GetTopology(const v1::GetTopologyRequest& request) {
  return impl_->Ask(&v1::MeshService::Stub::GetTopology, request);
}

absl::StatusOr<v1::Stats> MeshClient::GetStats(const v1::GetStatsRequest& request) {
  return impl_->Ask(&v1::MeshService::Stub::GetStats, request);
}

absl::StatusOr<v1::ScheduleTable> MeshClient::GetSchedule(const v1::GetScheduleRequest& request) {
  return impl_->Ask(&v1::MeshService::Stub::GetSchedule, request);
}

absl::StatusOr<v1::EffectiveConfig> MeshClient::GetConfig() {
  return impl_->Ask(&v1::MeshService::Stub::GetConfig, v1::GetConfigRequest());
}

absl::StatusOr<v1::Progress> MeshClient::GetProgress(const v1::GetProgressRequest& request) {
  return impl_->Ask(&v1::MeshService::Stub::GetProgress, request);
}

absl::StatusOr<v1::RunList> MeshClient::ListRuns() {
  return impl_->Ask(&v1::MeshService::Stub::ListRuns, v1::ListRunsRequest());
}

absl::StatusOr<v1::LinkList> MeshClient::ListLinks() {
  return impl_->Ask(&v1::MeshService::Stub::ListLinks, v1::ListLinksRequest());
}

absl::StatusOr<v1::EventList> MeshClient::ListEvents(const v1::ListEventsRequest& request) {
  return impl_->Ask(&v1::MeshService::Stub::ListEvents, request);
}

absl::StatusOr<v1::TraceReply> MeshClient::Trace(const v1::TraceRequest& request) {
  return impl_->Ask(&v1::MeshService::Stub::Trace, request);
}

absl::StatusOr<v1::DrainReply> MeshClient::Drain(const v1::DrainRequest& request) {
  return impl_->Ask(&v1::MeshService::Stub::Drain, request);
}

absl::StatusOr<v1::SaveReply> MeshClient::Checkpoint(const v1::CheckpointRequest& request) {
  return impl_->Ask(&v1::MeshService::Stub::Checkpoint, request,
                    absl::Milliseconds(request.wait_ms()));
}

absl::StatusOr<v1::SaveReply> MeshClient::Stop(const v1::StopRequest& request) {
  return impl_->Ask(&v1::MeshService::Stub::Stop, request, absl::Milliseconds(request.wait_ms()));
}

absl::StatusOr<v1::MachineReply> MeshClient::Evict(const v1::EvictRequest& request) {
  return impl_->Ask(&v1::MeshService::Stub::Evict, request, absl::Milliseconds(request.wait_ms()));
}

absl::StatusOr<v1::MachineReply> MeshClient::Admit(const v1::AdmitRequest& request) {
  return impl_->Ask(&v1::MeshService::Stub::Admit, request, absl::Milliseconds(request.wait_ms()));
}

absl::StatusOr<v1::MachineReply> MeshClient::Undrain(const v1::UndrainRequest& request) {
  return impl_->Ask(&v1::MeshService::Stub::Undrain, request,
                    absl::Milliseconds(request.wait_ms()));
}

absl::StatusOr<v1::Examination> MeshClient::Examine() {
  return impl_->Ask(&v1::MeshService::Stub::Examine, v1::ExamineRequest(), kExaminationMax);
}

absl::Status MeshClient::WatchTopology(const v1::WatchTopologyRequest& request,
                                       const OnEvent<v1::TopologyEvent>& on_event,
                                       const GoOn& go_on) {
  return impl_->Watch(&v1::MeshService::Stub::PrepareAsyncWatchTopology, request, on_event, go_on);
}

absl::Status MeshClient::WatchStats(const v1::WatchStatsRequest& request,
                                    const OnEvent<v1::StatsEvent>& on_event, const GoOn& go_on) {
  return impl_->Watch(&v1::MeshService::Stub::PrepareAsyncWatchStats, request, on_event, go_on);
}

}  // namespace weightmesh::ctl
