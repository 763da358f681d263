// PeerService on gRPC's callback API.
#include "daemon/control/peer/peer_service.h"

#include <grpcpp/grpcpp.h>

#include <algorithm>
#include <functional>
#include <memory>
#include <string>
#include <utility>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_replace.h"
#include "absl/time/clock.h"
#include "daemon/control/access/tls_port.h"
#include "daemon/control/base/address.h"
#include "daemon/control/base/message_limits.h"
#include "daemon/control/base/unary_reply.h"
#include "daemon/control/convert/convert_links.h"
#include "daemon/control/convert/convert_peer.h"
#include "daemon/control/convert/protocol_version.h"
#include "daemon/control/peer/control_traffic.h"
#include "daemon/control/peer/served_pipes.h"
#include "daemon/core/base/clean_text.h"
#include "proto/weightmesh/v1/peer.grpc.pb.h"

namespace weightmesh {
namespace {

constexpr auto kFromProto = [](const auto& request) { return FromProto(request); };
constexpr auto kToProto = [](const auto& answer) { return ToProto(answer); };

v1::BlobReply ToBlobReply(std::string blob) {
  v1::BlobReply reply;
  reply.set_blob(std::move(blob));
  return reply;
}

// Describes a caller in a refusal. It may have sent any text, so the text is cleaned and cut.
std::string Describe(const v1::NodeInfo& sender) {
  return absl::StrCat("weightmeshd ", CleanText(sender.version(), kVersionBytesMax), " at ",
                      CleanText(sender.control_address(), kControlAddressBytesMax));
}

// Must come before all other checks, since in another version the fields may mean something else.
template <typename Request>
absl::Status CheckVersion(const Request& request) {
  return CheckPeerProtocolVersion(request.protocol_version(), Describe(request.self()));
}

absl::StatusOr<v1::TryBackRequest> CheckTryBack(const v1::TryBackRequest& request) {
  if (request.data_addresses_size() > kDataAddressesMax) {
    return absl::InvalidArgumentError(absl::StrCat("TryBackRequest.data_addresses has ",
                                                   request.data_addresses_size(), " rows; at most ",
                                                   kDataAddressesMax));
  }
  if (absl::Status valid = FromProto(request.self()).status(); !valid.ok()) return valid;
  return request;
}

// "10.0.0.1" for gRPC's "ipv4:10.0.0.1:50000". Empty if that is no IP address.
std::string HostOfCaller(const std::string& peer) {
  const std::string address = absl::StrReplaceAll(peer.substr(peer.find(':') + 1),
                                                  {{"%5B", "["}, {"%5D", "]"}, {"%25", "%"}});
  const absl::StatusOr<HostPort> parsed = ParseHostPort(address);
  return parsed.ok() ? parsed->host : "";
}

// As PeerService::CallbackService, but OpenPipe has its messages as bytes (pipe_message.h).
using Rpc = v1::PeerService;
using MembershipMethods = Rpc::WithCallbackMethod_Sync<Rpc::WithCallbackMethod_Gossip<
    Rpc::WithCallbackMethod_IndirectProbe<Rpc::WithCallbackMethod_Probe<Rpc::Service>>>>;
using UnaryMethods = Rpc::WithCallbackMethod_Connect<
    Rpc::WithCallbackMethod_GetSchema<Rpc::WithCallbackMethod_GetBlob<
        Rpc::WithCallbackMethod_TryBack<Rpc::WithCallbackMethod_AwaitTunnels<
            Rpc::WithCallbackMethod_PassMemberMessage<MembershipMethods>>>>>>;

class PeerServiceImpl final : public Rpc::WithRawCallbackMethod_OpenPipe<UnaryMethods> {
 public:
  PeerServiceImpl(PeerHandler* handler, ServedPipes* pipes, std::shared_ptr<Gatekeeper> gatekeeper)
      : handler_(handler), pipes_(pipes), gatekeeper_(std::move(gatekeeper)) {}

  grpc::ServerUnaryReactor* Sync(grpc::CallbackServerContext* context,
                                 const v1::SyncMessage* request,
                                 v1::SyncMessage* response) override {
    return Serve(*context, *request, response, kFromProto, &PeerHandler::OnSync, kToProto);
  }

  grpc::ServerUnaryReactor* Probe(grpc::CallbackServerContext* context,
                                  const v1::ProbeRequest* request,
                                  v1::ProbeReply* response) override {
    const auto reply = std::make_shared<UnaryReply<v1::ProbeReply>>(response);
    if (absl::Status sender = CheckSender(*context, *request); !sender.ok()) {
      reply->Fail(sender);
    } else if (absl::StatusOr<NodeInfo> peer = FromProto(request->self()); !peer.ok()) {
      reply->Fail(
          absl::InvalidArgumentError(absl::StrCat("ProbeRequest.self: ", peer.status().message())));
    } else {
      v1::ProbeReply answer;
      answer.set_caller_host(HostOfCaller(context->peer()));
      answer.mutable_padding()->resize(
          std::min<size_t>(request->padding_bytes(), kProbePaddingBytesMax));
      handler_->OnProbe(*std::move(peer), [reply, answer, asked = request->ByteSizeLong()](
                                              absl::StatusOr<NodeInfo> self) mutable {
        if (!self.ok()) return reply->Fail(self.status());
        *answer.mutable_self() = ToProto(*self);
        ControlTraffic::OfProcess().Count(answer.ByteSizeLong(), asked);
        reply->Send(std::move(answer));
      });
    }
    return reply->reactor();
  }

  grpc::ServerUnaryReactor* Gossip(grpc::CallbackServerContext* context,
                                   const v1::GossipMessage* request,
                                   v1::GossipMessage* response) override {
    return Serve(*context, *request, response, kFromProto, &PeerHandler::OnGossip, kToProto);
  }

  grpc::ServerUnaryReactor* IndirectProbe(grpc::CallbackServerContext* context,
                                          const v1::IndirectProbeRequest* request,
                                          v1::IndirectProbeReply* response) override {
    return Serve(*context, *request, response, kFromProto, &PeerHandler::OnIndirectProbe, kToProto);
  }

  grpc::ServerUnaryReactor* Connect(grpc::CallbackServerContext* context,
                                    const v1::ConnectRequest* request,
                                    v1::ConnectReply* response) override {
    return Serve(*context, *request, response, kFromProto, &PeerHandler::OnConnect, ToConnectReply);
  }

  grpc::ServerUnaryReactor* GetSchema(grpc::CallbackServerContext* context,
                                      const v1::SchemaRequest* request,
                                      v1::SchemaPart* response) override {
    return Serve(*context, *request, response, kFromProto, &PeerHandler::OnGetSchema, kToProto);
  }

  grpc::ServerUnaryReactor* GetBlob(grpc::CallbackServerContext* context,
                                    const v1::BlobRequest* request,
                                    v1::BlobReply* response) override {
    return Serve(*context, *request, response, RunIdFromProto, &PeerHandler::OnGetBlob,
                 ToBlobReply);
  }

  grpc::ServerUnaryReactor* TryBack(grpc::CallbackServerContext* context,
                                    const v1::TryBackRequest* request,
                                    v1::TryBackReply* response) override {
    return Serve(*context, *request, response, CheckTryBack, &PeerHandler::OnTryBack,
                 std::identity());
  }

  grpc::ServerUnaryReactor* PassMemberMessage(grpc::CallbackServerContext* context,
                                              const v1::MemberMessage* request,
                                              v1::MemberReply* response) override {
    return Serve(*context, *request, response, MemberMessageFromProto,
                 &PeerHandler::OnMemberMessage, std::identity());
  }

  grpc::ServerBidiReactor<grpc::ByteBuffer, grpc::ByteBuffer>* OpenPipe(
      grpc::CallbackServerContext* context) override {
    return pipes_->Serve(context, [this, context](const v1::PipeHello& hello) {
      return CheckSender(*context, hello);
    });
  }

  grpc::ServerUnaryReactor* AwaitTunnels(grpc::CallbackServerContext* context,
                                         const v1::AwaitTunnelsRequest* request,
                                         v1::AwaitTunnelsReply* response) override {
    const auto reply = std::make_shared<UnaryReply<v1::AwaitTunnelsReply>>(response);
    if (absl::Status sender = CheckSender(*context, *request); !sender.ok()) {
      reply->Fail(sender);
    } else if (absl::StatusOr<NodeInfo> guest = FromProto(request->self()); !guest.ok()) {
      reply->Fail(guest.status());
    } else if (pipes_->handler() == nullptr) {
      reply->Fail(absl::UnimplementedError("this daemon has no tunnels"));
    } else {
      const NodeId callee{request->meant_for().high(), request->meant_for().low()};
      pipes_->handler()->OnAwaitTunnels(*std::move(guest), callee,
                                        [reply](absl::StatusOr<TunnelTickets> tickets) {
                                          if (!tickets.ok()) return reply->Fail(tickets.status());
                                          reply->Send(ToProto(*tickets));
                                        });
    }
    return reply->reactor();
  }

 private:
  // Checks the sender, passes `read(request)` to `handle`, and replies with `write(answer)`.
  template <typename Request, typename Response, typename Read, typename Handle, typename Write>
  grpc::ServerUnaryReactor* Serve(const grpc::CallbackServerContext& context,
                                  const Request& request, Response* response, Read read,
                                  Handle handle, Write write) {
    const auto reply = std::make_shared<UnaryReply<Response>>(response);
    if (absl::Status sender = CheckSender(context, request); !sender.ok()) {
      reply->Fail(sender);
    } else if (auto query = read(request); !query.ok()) {
      reply->Fail(query.status());
    } else {
      (handler_->*handle)(*std::move(query),
                          [reply, write, asked = request.ByteSizeLong()](auto answer) {
                            if (!answer.ok()) return reply->Fail(answer.status());
                            Response written = write(*std::move(answer));
                            ControlTraffic::OfProcess().Count(written.ByteSizeLong(), asked);
                            reply->Send(std::move(written));
                          });
    }
    return reply->reactor();
  }

  // Checks the protocol version, and that the certificate belongs to the node that calls.
  template <typename Request>
  absl::Status CheckSender(const grpc::CallbackServerContext& context,
                           const Request& request) const {
    absl::Status version = CheckVersion(request);
    if (!version.ok() || gatekeeper_ == nullptr) return version;
    const v1::Id& id = request.self().node_id();
    return gatekeeper_->CheckNode(CertificateIn(*context.auth_context()),
                                  NodeId{id.high(), id.low()}, absl::Now());
  }
  absl::Status CheckSender(const grpc::CallbackServerContext& context,
                           const v1::IndirectProbeRequest& request) const {
    return CheckSender(context, request.message());
  }

  PeerHandler* const handler_;
  ServedPipes* const pipes_;
  const std::shared_ptr<Gatekeeper> gatekeeper_;
};

}  // namespace

std::unique_ptr<grpc::Service> MakePeerService(PeerHandler* handler, ServedPipes* pipes,
                                               std::shared_ptr<Gatekeeper> gatekeeper) {
  return std::make_unique<PeerServiceImpl>(handler, pipes, std::move(gatekeeper));
}

}  // namespace weightmesh
