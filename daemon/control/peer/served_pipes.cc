// The accepting side of a *pipe*, the bidirectional gRPC stream over which two daemons exchange
// weights or a tunnel. PipeCall has the state machine, and this file connects it to gRPC's server
// reactor.
//
// The caller's first message, its *hello*, says who it is and what it wants. If that passes the
// checks, the pipe goes to the PipeHandler, which accepts it by letting this side send its own
// hello. The *gatekeeper* judges TLS certificates, and is null without TLS.
#include "daemon/control/peer/served_pipes.h"

#include <grpcpp/grpcpp.h>

#include <utility>

#include "absl/time/clock.h"
#include "daemon/control/access/tls_port.h"
#include "daemon/control/base/unary_reply.h"
#include "daemon/control/convert/convert_links.h"
#include "daemon/control/peer/pipe_call.h"

namespace weightmesh {
namespace {

class ServedPipe final : public PipeCall,
                         public grpc::ServerBidiReactor<grpc::ByteBuffer, grpc::ByteBuffer> {
 public:
  ServedPipe(grpc::CallbackServerContext* context, PipeHandler* handler,
             std::shared_ptr<Gatekeeper> gatekeeper, ServedPipes::CheckHello check)
      : PipeCall(/*is_caller=*/false),
        context_(context),
        handler_(handler),
        gatekeeper_(std::move(gatekeeper)),
        check_(std::move(check)) {}

  using PipeCall::Begin;

  // The certificate is checked again each time, because it may expire while the pipe is open.
  bool is_trusted() const override {
    return gatekeeper_ == nullptr ||
           gatekeeper_->CheckNode(caller_certificate_, caller_, absl::Now()).ok();
  }
  bool is_outdated() const override { return false; }  // it is the caller that replaces pipes

 private:
  void BeginRead(grpc::ByteBuffer* message) override { StartRead(message); }
  void BeginWrite(const grpc::ByteBuffer* message) override { StartWrite(message); }
  void EndWrites() override {}  // the callee finishes the call instead
  void Cancel() override { context_->TryCancel(); }
  void Release(const absl::Status& status) override { Finish(ToGrpcStatus(status)); }

  absl::Status OnHello(const v1::PipeHello& hello) override {
    if (handler_ == nullptr) return absl::UnimplementedError("this daemon has no pipes");
    if (absl::Status sender = check_(hello); !sender.ok()) return sender;
    absl::StatusOr<PipeRequest> request = FromProto(hello);
    if (!request.ok()) return request.status();
    caller_ = request->self.node_id;
    if (gatekeeper_ != nullptr) caller_certificate_ = CertificateIn(*context_->auth_context());
    auto call = std::static_pointer_cast<ServedPipe>(shared_from_this());
    handler_->OnPipe(*std::move(request), MakeOwnerHandle(),
                     [call = std::move(call)](const NodeInfo& self) {
                       call->SendHello(ToProto(PipeRequest{.self = self, .meant_for = {}}));
                     });
    return absl::OkStatus();
  }

  void OnReadDone(bool ok) override { ReadDone(ok); }
  void OnWriteDone(bool ok) override { WriteDone(ok); }
  void OnCancel() override { Break("the other daemon has closed it"); }
  void OnDone() override { Done("the other daemon has closed it"); }

  grpc::CallbackServerContext* const context_;  // valid until OnDone
  PipeHandler* const handler_;
  const std::shared_ptr<Gatekeeper> gatekeeper_;
  const ServedPipes::CheckHello check_;
  // Set before the pipe is handed over.
  NodeId caller_;
  ShownCertificate caller_certificate_;
};

}  // namespace

grpc::ServerBidiReactor<grpc::ByteBuffer, grpc::ByteBuffer>* ServedPipes::Serve(
    grpc::CallbackServerContext* context, CheckHello check) {
  const auto call = std::make_shared<ServedPipe>(context, handler_, gatekeeper_, std::move(check));
  // From here on the call keeps itself alive, until gRPC is done with it.
  call->Begin();
  const MutexLock lock(&mutex_);
  std::erase_if(calls_, [](const std::weak_ptr<PipeCall>& one) { return one.expired(); });
  calls_.push_back(call);
  return call.get();
}

// The calls are broken off without the lock, because that may call back into gRPC.
void ServedPipes::End() {
  std::vector<std::weak_ptr<PipeCall>> calls;
  {
    const MutexLock lock(&mutex_);
    calls.swap(calls_);
  }
  for (const std::weak_ptr<PipeCall>& one : calls) {
    if (const std::shared_ptr<PipeCall> call = one.lock()) call->Break("this daemon is stopping");
  }
}

}  // namespace weightmesh
