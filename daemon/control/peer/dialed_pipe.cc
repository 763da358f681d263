// The calling side of a *pipe*, the bidirectional gRPC stream over which two daemons exchange
// weights or a tunnel. PipeCall has the state machine, and this file connects it to gRPC's client
// reactor.
//
// Each side first sends a *hello*. From the other's hello and its TLS certificate, this side checks
// that the intended daemon has answered. The *gatekeeper* holds this daemon's own certificate, and
// judges those of others. It is null without TLS.
//
// The order of calls is Dial, OnHello for the first message, OnReadDone and OnWriteDone any number
// of times, and OnDone last. All but Dial come on gRPC's threads. The pipe's *owner*, which reads
// and writes it, asks is_trusted and is_outdated to learn when to drop or replace it.
#include "daemon/control/peer/dialed_pipe.h"

#include <grpcpp/generic/generic_stub.h>

#include <string>
#include <utility>

#include "absl/strings/str_cat.h"
#include "absl/time/clock.h"
#include "daemon/control/access/tls_port.h"
#include "daemon/control/base/message_limits.h"
#include "daemon/control/channel/connection_failure.h"
#include "daemon/control/convert/convert_links.h"
#include "daemon/control/convert/protocol_version.h"
#include "daemon/control/peer/pipe_call.h"
#include "daemon/core/base/clean_text.h"

namespace weightmesh {
namespace {

// A daemon with TLS breaks off every call after an hour (server.cc). So a pipe counts as outdated
// well before that, and its owner moves to a new one.
constexpr absl::Duration kPipeAgeMax = absl::Minutes(30);

// Words a call's final status for people.
std::string WhyPipeEnded(const grpc::Status& status) {
  if (status.ok() || status.error_code() == grpc::StatusCode::CANCELLED) {
    return "the other daemon has closed it";
  }
  const std::string text = CleanText(status.error_message(), kReasonBytesMax);
  return status.error_code() == grpc::StatusCode::UNAVAILABLE ? WhyNotConnected(text) : text;
}

class DialedPipe final : public PipeCall,
                         private grpc::ClientBidiReactor<grpc::ByteBuffer, grpc::ByteBuffer> {
 public:
  DialedPipe(NodeId callee, DialedPipeOptions options)
      : PipeCall(/*is_caller=*/true),
        callee_(callee),
        options_(std::move(options)),
        own_certificate_(options_.gatekeeper == nullptr ? nullptr : options_.gatekeeper->own()) {}

  void Dial(const PipeRequest& request) {
    // The dialer may refuse new calls. FailToBegin then ends the pipe at once, with that reason.
    if (const absl::Status allowed = options_.on_begin(&context_); !allowed.ok()) {
      return FailToBegin(std::string(allowed.message()));
    }
    const std::string method = absl::StrCat("/", v1::PeerService::service_full_name(), "/OpenPipe");
    grpc::GenericStub(options_.channel).PrepareBidiStreamingCall(&context_, method, {}, this);
    // The hold keeps the call alive until Release, because operations also begin outside of gRPC's
    // callbacks.
    AddHold();
    Begin();  // PipeCall keeps itself alive from here until Done
    SendHello(ToProto(request));
    StartCall();
  }

  // Whether the peer's certificate may still speak for the callee. It is checked again each time,
  // because it may expire while the pipe is open. There is none without TLS, or before the hello.
  bool is_trusted() const override {
    const MutexLock lock(&peer_certificate_mutex_);
    return !peer_certificate_.has_value() ||
           options_.gatekeeper->CheckNode(*peer_certificate_, callee_, absl::Now()).ok();
  }

  // With TLS, a pipe should be replaced if either certificate has changed, or if it is old.
  bool is_outdated() const override {
    if (own_certificate_ == nullptr) return false;  // no TLS
    return own_certificate_ != options_.gatekeeper->own() ||
           absl::Now() - dialed_at_ > kPipeAgeMax || !is_trusted();
  }

 private:
  // PipeCall starts gRPC's operations through these five, one at a time. Release is the last.
  void BeginRead(grpc::ByteBuffer* message) override { StartRead(message); }
  void BeginWrite(const grpc::ByteBuffer* message) override { StartWrite(message); }
  void EndWrites() override { StartWritesDone(); }
  void Cancel() override { context_.TryCancel(); }
  void Release(const absl::Status& /*status*/) override { RemoveHold(); }

  // Judges the peer's hello: its protocol version, its identity and its certificate. An error ends
  // the pipe before any data has left.
  absl::Status OnHello(const v1::PipeHello& hello) override {
    absl::Status version =
        CheckPeerProtocolVersion(hello.protocol_version(), "the daemon that answers");
    if (!version.ok()) return version;
    const v1::Id& id = hello.self().node_id();
    if (NodeId{id.high(), id.low()} != callee_) {
      return absl::NotFoundError("another daemon answers at its address");
    }
    if (options_.gatekeeper == nullptr) return absl::OkStatus();
    const MutexLock lock(&peer_certificate_mutex_);
    peer_certificate_ = CertificateIn(*context_.auth_context());
    return options_.gatekeeper->CheckNode(*peer_certificate_, callee_, absl::Now());
  }

  void OnReadDone(bool ok) override { ReadDone(ok); }
  void OnWriteDone(bool ok) override { WriteDone(ok); }
  void OnDone(const grpc::Status& status) override {
    // on_end returns a second function, which must run only when this thread no longer uses the
    // call.
    const std::function<void()> after_done = options_.on_end(&context_);
    Done(WhyPipeEnded(status));  // may destroy this
    after_done();
  }

  const NodeId callee_;
  const DialedPipeOptions options_;
  const std::shared_ptr<const TlsMaterial> own_certificate_;  // null: plaintext
  const absl::Time dialed_at_ = absl::Now();
  grpc::ClientContext context_;
  mutable Mutex peer_certificate_mutex_;
  std::optional<ShownCertificate> peer_certificate_ ABSL_GUARDED_BY(peer_certificate_mutex_);
};

}  // namespace

// Returns at once, and a failure shows as the pipe's end. Destroying the result breaks the call
// off.
std::shared_ptr<Pipe> DialPipe(const PipeRequest& request, DialedPipeOptions options) {
  const auto call = std::make_shared<DialedPipe>(request.meant_for, std::move(options));
  call->Dial(request);
  return call->MakeOwnerHandle();
}

}  // namespace weightmesh
