// The accepting side of a pipe, the bidirectional gRPC stream between two daemons (served_pipes.h).
// It connects gRPC's server reactor to PipeCall, checks the caller's hello, and hands the pipe to
// the PipeHandler.
#include "daemon/control/peer/served_pipes.h"

#include <grpcpp/grpcpp.h>

#include <utility>

#include "absl/time/clock.h"
#include "daemon/control/access/tls_port.h"
#include "daemon/control/base/unary_reply.h"
#include "daemon/control/peer/convert_links.h"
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

  bool is_trusted() const override {
    return gatekeeper_ == nullptr || gatekeeper_->CheckNode(shown_, caller_, absl::Now()).ok();
  }
  bool is_outdated() const override { return false; }  // the caller decides that

 private:
  void BeginRead(grpc::ByteBuffer* message) override { StartRead(message); }
  void BeginWrite(const grpc::ByteBuffer* message) override { StartWrite(message); }
  void EndWrites() override {}
  void Cancel() override { context_->TryCancel(); }
  void Release(const absl::Status& status) override { Finish(ToGrpcStatus(status)); }

  absl::Status OnHello(const v1::PipeHello& hello) override {
    if (handler_ == nullptr) return absl::UnimplementedError("this daemon has no pipes");
    if (absl::Status sender = check_(hello); !sender.ok()) return sender;
    absl::StatusOr<PipeRequest> request = FromProto(hello);
    if (!request.ok()) return request.status();
    caller_ = request->self.node_id;
    if (gatekeeper_ != nullptr) shown_ = CertificateIn(*context_->auth_context());
    auto call = std::static_pointer_cast<ServedPipe>(shared_from_this());
    handler_->OnPipe(*std::move(request), Hand(), [call = std::move(call)](const NodeInfo& self) {
      call->SendHello(ToProto(PipeRequest{self, {}}));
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
  ShownCertificate shown_;
};

}  // namespace

grpc::ServerBidiReactor<grpc::ByteBuffer, grpc::ByteBuffer>* ServedPipes::Serve(
    grpc::CallbackServerContext* context, CheckHello check) {
  const auto call = std::make_shared<ServedPipe>(context, handler_, gatekeeper_, std::move(check));
  call->Begin();
  const MutexLock lock(&mutex_);
  std::erase_if(calls_, [](const std::weak_ptr<PipeCall>& one) { return one.expired(); });
  calls_.push_back(call);
  return call.get();
}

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
