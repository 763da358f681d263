// UnaryReply: finishes one unary call of a callback service exactly once; any thread.
//
// Includes gRPC, so only the .cc files of services may include it.
#pragma once

#include <grpcpp/grpcpp.h>

#include <memory>
#include <string>
#include <utility>

#include "absl/status/status.h"
#include "absl/status/statusor.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/core/base/mutex.h"

namespace weightmesh {

// gRPC sends a status message as metadata, of which a caller accepts 8 KiB. Above that the caller
// sees only an error about metadata. A byte that is not ASCII takes three there.
constexpr size_t kStatusMessageBytesMax = 2048;

// Cuts a long message. absl and gRPC use the same numbers for status codes.
inline grpc::Status ToGrpcStatus(const absl::Status& status) {
  return grpc::Status(static_cast<grpc::StatusCode>(status.code()),
                      CleanText(status.message(), kStatusMessageBytesMax));
}

// The first of these ends the call, and later ones do nothing: Send, Fail, the caller's
// cancellation or deadline, or the destruction of the last shared_ptr. In the last case the core
// has dropped the request because it stops, and the answer is UNAVAILABLE. So the server can always
// shut down.
template <typename Response>
class UnaryReply {
 public:
  // `response` belongs to gRPC and lives until the call ends. The caller must return reactor() to
  // gRPC while it still holds a shared_ptr.
  explicit UnaryReply(Response* response)
      : call_(std::make_shared<Call>(response)), reactor_(new Reactor(call_)) {
    MutexLock lock(&call_->mutex);
    call_->reactor = reactor_;
  }
  ~UnaryReply() { Fail(absl::UnavailableError("the daemon is stopping; ask again later")); }
  UnaryReply(const UnaryReply&) = delete;
  UnaryReply& operator=(const UnaryReply&) = delete;

  // Only to return to gRPC; do not dereference it.
  grpc::ServerUnaryReactor* reactor() const { return reactor_; }

  void Send(Response response) { call_->End(absl::OkStatus(), &response); }
  void Fail(const absl::Status& status) { call_->End(status, nullptr); }

 private:
  class Reactor;

  struct Call {
    explicit Call(Response* response) : response(response) {}

    void End(const absl::Status& status, Response* answer) {
      Reactor* ended;
      {
        MutexLock lock(&mutex);
        ended = std::exchange(reactor, nullptr);
        if (ended == nullptr) return;
        if (answer != nullptr) *response = std::move(*answer);
      }
      ended->Finish(ToGrpcStatus(status));
    }

    Mutex mutex;
    Response* const response;
    Reactor* reactor ABSL_GUARDED_BY(mutex) = nullptr;  // null once the call has ended
  };

  class Reactor final : public grpc::ServerUnaryReactor {
   public:
    explicit Reactor(std::shared_ptr<Call> call) : call_(std::move(call)) {}
    void OnCancel() override {
      call_->End(absl::CancelledError("the caller cancelled or its deadline passed"), nullptr);
    }
    void OnDone() override { delete this; }

   private:
    std::shared_ptr<Call> call_;
  };

  std::shared_ptr<Call> call_;
  Reactor* const reactor_;
};

}  // namespace weightmesh
