// PeerClient on gRPC's callback API.
#include "daemon/control/peer/peer_client.h"

#include <grpcpp/grpcpp.h>

#include <chrono>
#include <condition_variable>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "absl/container/flat_hash_set.h"
#include "absl/status/status.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/strip.h"
#include "absl/time/clock.h"
#include "daemon/control/access/tls_port.h"
#include "daemon/control/base/address.h"
#include "daemon/control/base/message_limits.h"
#include "daemon/control/channel/channel.h"
#include "daemon/control/convert/convert_links.h"
#include "daemon/control/convert/convert_peer.h"
#include "daemon/control/convert/protocol_version.h"
#include "daemon/control/peer/control_traffic.h"
#include "daemon/control/peer/dialed_pipe.h"
#include "daemon/control/peer/lru_cache.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/core/base/mutex.h"
#include "proto/weightmesh/v1/peer.grpc.pb.h"

namespace weightmesh {
namespace {

using Stub = v1::PeerService::Stub;
using AsyncStub = v1::PeerService::StubInterface::async_interface;
template <typename Request, typename Response>
using Method = void (AsyncStub::*)(grpc::ClientContext*, const Request*, Response*,
                                   std::function<void(grpc::Status)>);

// A tunnel for calls shares the connection of other calls, unless that has so many users already.
constexpr int kConnectionUsersMax = kCallsPerConnectionMax / 2;

absl::Status CheckDialable(absl::string_view address) {
  absl::ConsumePrefix(&address, kByProxy);
  return IsLocalSocket(address) ? absl::OkStatus() : ParseHostPort(address).status();
}

// The open calls, so that the client can cancel them and wait for them.
class OpenCalls {
 public:
  explicit OpenCalls(size_t calls_max) : calls_max_(calls_max) {}

  absl::Status Add(grpc::ClientContext* context) {
    MutexLock lock(&mutex_);
    if (closed_) return absl::CancelledError("this daemon is stopping");
    if (unfinished_ >= calls_max_) {
      return absl::ResourceExhaustedError(
          absl::StrCat("there are already ", calls_max_, " open calls to other daemons"));
    }
    contexts_.insert(context);
    ++unfinished_;
    return absl::OkStatus();
  }

  // Afterwards the context may be destroyed. The call still counts until Finish.
  void Forget(grpc::ClientContext* context) {
    MutexLock lock(&mutex_);
    contexts_.erase(context);
  }

  void Finish() {
    MutexLock lock(&mutex_);
    if (--unfinished_ == 0) all_finished_.notify_all();
  }

  void CancelAndWait() {
    MutexLock lock(&mutex_);
    closed_ = true;
    for (grpc::ClientContext* context : contexts_) context->TryCancel();
    std::unique_lock<std::mutex> held(mutex_.native(), std::adopt_lock);
    while (unfinished_ > 0) all_finished_.wait(held);
    held.release();
  }

 private:
  Mutex mutex_;
  std::condition_variable all_finished_;
  const size_t calls_max_;
  bool closed_ ABSL_GUARDED_BY(mutex_) = false;
  size_t unfinished_ ABSL_GUARDED_BY(mutex_) = 0;
  absl::flat_hash_set<grpc::ClientContext*> contexts_ ABSL_GUARDED_BY(mutex_);
};

struct Connection {
  std::shared_ptr<grpc::Channel> channel;
  std::unique_ptr<Stub> stub;
  // When CloseFailedChannels last found it in use; infinite if a call has begun since then.
  // Guarded by the client's mutex.
  absl::Time used_at = absl::InfiniteFuture();
};

template <typename Request, typename Response>
struct Call {
  std::shared_ptr<Connection> connection;  // stays open if the cache drops it
  grpc::ClientContext context;
  Request request;
  Response response;
};

template <typename T>
absl::StatusOr<T> WithAddress(absl::string_view address, absl::string_view call,
                              absl::StatusOr<T> result) {
  if (result.ok()) return result;
  return absl::Status(result.status().code(),
                      absl::StrCat(call, " with ", address, ": ", result.status().message()));
}

template <typename Request>
Request RequestFrom(const NodeInfo& self) {
  Request request;
  request.set_protocol_version(kProtocolVersion);
  *request.mutable_self() = ToProto(self);
  return request;
}

constexpr auto kConvert = [](const auto& answer) { return FromProto(answer); };
constexpr auto kCheckVersionAndConvert = [](const auto& answer) -> decltype(FromProto(answer)) {
  absl::Status version =
      CheckPeerProtocolVersion(answer.protocol_version(), "the daemon that answers");
  if (!version.ok()) return version;
  return FromProto(answer);
};

// The node that an answer comes from; null if the answer does not say.
template <typename Answer>
const NodeInfo* SenderOf(const Answer&) {
  return nullptr;
}
const NodeInfo* SenderOf(const SyncMessage& answer) { return &answer.self; }
const NodeInfo* SenderOf(const NodeInfo& answer) { return &answer; }
const NodeInfo* SenderOf(const swim::Message& answer) { return &answer.from; }
const NodeInfo* SenderOf(const LinkOffer& answer) { return &answer.self; }

// Checks that the daemon at the other end is the node that it names in its answer.
template <typename T>
absl::StatusOr<T> CheckSender(Gatekeeper* gatekeeper, const grpc::ClientContext& context,
                              absl::StatusOr<T> answer) {
  const NodeInfo* const sender = answer.ok() ? SenderOf(*answer) : nullptr;
  if (gatekeeper == nullptr || sender == nullptr) return answer;
  const absl::Status fits =
      gatekeeper->CheckNode(CertificateIn(*context.auth_context()), sender->node_id, absl::Now());
  if (!fits.ok()) return fits;
  return answer;
}

}  // namespace

class PeerClient::Impl {
 public:
  explicit Impl(const PeerClientOptions& options)
      : options_(options),
        calls_(std::make_shared<OpenCalls>(options.calls_max)),
        connections_(std::make_unique<Connections>(options.channels_max)) {}

  // Waits, so that the last stub is destroyed here: it also ends gRPC's threads, and so it must not
  // be destroyed on one of them.
  ~Impl() { calls_->CancelAndWait(); }

  // Calls `method`. `read(response)` returns the StatusOr<T> for `done`.
  template <typename T, typename Request, typename Response, typename Read>
  void Make(absl::string_view name, Method<Request, Response> method, absl::string_view address,
            Request request, absl::Duration timeout, const Read& read, Done<T> done,
            ChannelUse use = ChannelUse::kCalls) {
    if (absl::Status dialable = CheckDialable(address); !dialable.ok()) {
      return done(WithAddress<T>(address, name, dialable));
    }
    auto call = std::make_unique<Call<Request, Response>>();
    call->request = std::move(request);
    call->context.set_deadline(std::chrono::system_clock::now() +
                               absl::ToChronoMicroseconds(timeout));
    if (absl::Status added = calls_->Add(&call->context); !added.ok()) {
      return done(WithAddress<T>(address, name, added));
    }
    call->connection = ConnectionTo(address, use);
    Call<Request, Response>* const started = call.release();
    (started->connection->stub->async()->*method)(
        &started->context, &started->request, &started->response,
        [this, calls = calls_, started, read, name = std::string(name),
         address = std::string(address), done = std::move(done)](const grpc::Status& status) {
          std::unique_ptr<Call<Request, Response>> ended(started);
          if (status.ok())
            ControlTraffic::OfProcess().Count(ended->request.ByteSizeLong(),
                                              ended->response.ByteSizeLong());
          absl::StatusOr<T> result =
              status.ok() ? read(ended->response)
                          : absl::Status(static_cast<absl::StatusCode>(status.error_code()),
                                         CleanText(status.error_message(), kReasonBytesMax));
          result = CheckSender(options_.gatekeeper.get(), ended->context, std::move(result));
          if (absl::IsUnavailable(result.status()) && options_.on_no_connection != nullptr &&
              ParseHostPort(address).ok() &&
              ended->connection->channel->GetState(false) != GRPC_CHANNEL_READY) {
            options_.on_no_connection(address);
          }
          // The certificate of this connection has expired, or its authority is not trusted now.
          if (absl::IsUnauthenticated(result.status())) Forget(address);
          calls->Forget(&ended->context);
          Retire(ended->connection);
          ended.reset();
          done(WithAddress<T>(address, name, std::move(result)));
          calls->Finish();
        });
  }

  std::shared_ptr<Pipe> OpenPipe(absl::string_view address, const PipeRequest& request) {
    const absl::Status dialable = CheckDialable(address);
    std::shared_ptr<Connection> connection;
    if (dialable.ok() && request.is_tunnel() && !request.bulk) {
      connection = ConnectionTo(address, ChannelUse::kCalls);
    }
    if (dialable.ok() && (connection == nullptr || connection.use_count() > kConnectionUsersMax)) {
      connection = ConnectionTo(address, ChannelUse::kBulk);
    }
    DialedPipeOptions options;
    options.channel = connection == nullptr ? nullptr : connection->channel;
    options.gatekeeper = options_.gatekeeper;
    options.on_begin = [calls = calls_, dialable](grpc::ClientContext* context) {
      return dialable.ok() ? calls->Add(context) : dialable;
    };
    options.on_end = [this, connection](grpc::ClientContext* context) {
      calls_->Forget(context);
      Retire(connection);
      return [calls = calls_] { calls->Finish(); };
    };
    return DialPipe(request, std::move(options));
  }

  void Forget(absl::string_view address) {
    std::shared_ptr<Connection> closes_unlocked;
    std::vector<std::shared_ptr<Connection>> retired;
    MutexLock lock(&mutex_);
    retired.swap(retired_);
    closes_unlocked = connections_->Take(address);
  }

  size_t CloseFailedChannels(absl::Time now, absl::Duration unused_for) {
    std::vector<std::shared_ptr<Connection>> closes_unlocked;
    std::vector<std::shared_ptr<Connection>> retired;
    const MutexLock lock(&mutex_);
    retired.swap(retired_);
    closes_unlocked = connections_->TakeIf([&](const std::shared_ptr<Connection>& connection) {
      // An open call holds a reference, and so does one that has just ended.
      if (connection.use_count() > 1 || connection->used_at > now) connection->used_at = now;
      return now - connection->used_at > unused_for &&
             connection->channel->GetState(false) != GRPC_CHANNEL_READY;
    });
    return connections_->size();
  }

 private:
  using Connections = LruCache<std::shared_ptr<Connection>>;

  // The last channel of a process ends gRPC's threads, so it must not be destroyed on one of them.
  // A connection whose call has ended lives until the next call, or Forget.
  void Retire(std::shared_ptr<Connection> connection) {
    MutexLock lock(&mutex_);
    retired_.push_back(std::move(connection));
  }

  std::shared_ptr<Connection> ConnectionTo(absl::string_view address, ChannelUse use) {
    const std::shared_ptr<const TlsMaterial> tls =
        options_.gatekeeper == nullptr ? nullptr : options_.gatekeeper->own();
    const auto open = [&] {
      absl::string_view target = address;
      const Proxy* proxy = absl::ConsumePrefix(&target, kByProxy) ? &options_.proxy : nullptr;
      auto channel = OpenChannel(target, kControlMessageBytesMax, tls.get(), use, proxy);
      auto stub = v1::PeerService::NewStub(channel);
      return std::make_shared<Connection>(Connection{std::move(channel), std::move(stub)});
    };
    std::unique_ptr<Connections> closes_unlocked;
    std::vector<std::shared_ptr<Connection>> retired;
    MutexLock lock(&mutex_);
    retired.swap(retired_);
    if (std::exchange(tls_, tls) != tls) {
      closes_unlocked =
          std::exchange(connections_, std::make_unique<Connections>(options_.channels_max));
    }
    if (use == ChannelUse::kBulk) return open();
    const std::shared_ptr<Connection>& shared = connections_->FindOrMake(address, open);
    shared->used_at = absl::InfiniteFuture();
    return shared;
  }

  const PeerClientOptions options_;
  const std::shared_ptr<OpenCalls> calls_;
  Mutex mutex_;
  std::shared_ptr<const TlsMaterial> tls_ ABSL_GUARDED_BY(mutex_);  // of all connections
  std::unique_ptr<Connections> connections_ ABSL_GUARDED_BY(mutex_);
  std::vector<std::shared_ptr<Connection>> retired_ ABSL_GUARDED_BY(mutex_);
};

PeerClient::PeerClient(const PeerClientOptions& options) : impl_(std::make_unique<Impl>(options)) {}
PeerClient::~PeerClient() = default;

void PeerClient::Forget(absl::string_view address) { impl_->Forget(address); }
size_t PeerClient::CloseFailedChannels(absl::Time now, absl::Duration unused_for) {
  return impl_->CloseFailedChannels(now, unused_for);
}

void PeerClient::Sync(absl::string_view address, const SyncMessage& message, absl::Duration timeout,
                      Done<SyncMessage> done) {
  impl_->Make("Sync", &AsyncStub::Sync, address, ToProto(message), timeout, kCheckVersionAndConvert,
              std::move(done));
}

void PeerClient::Probe(absl::string_view address, const NodeInfo& self, absl::Duration timeout,
                       Done<NodeInfo> done) {
  auto request = RequestFrom<v1::ProbeRequest>(self);
  impl_->Make(
      "Probe", &AsyncStub::Probe, address, std::move(request), timeout,
      [](const v1::ProbeReply& answer) { return FromProto(answer.self()); }, std::move(done));
}

void PeerClient::Gossip(absl::string_view address, const swim::Message& message,
                        absl::Duration timeout, Done<swim::Message> done) {
  impl_->Make("Gossip", &AsyncStub::Gossip, address, ToProto(message), timeout,
              kCheckVersionAndConvert, std::move(done));
}

void PeerClient::IndirectProbe(absl::string_view address, const IndirectProbeQuery& query,
                               Done<IndirectProbeResult> done) {
  impl_->Make("IndirectProbe", &AsyncStub::IndirectProbe, address, ToProto(query), query.timeout,
              kConvert, std::move(done));
}

void PeerClient::Connect(absl::string_view address, const LinkOffer& offer, absl::Duration timeout,
                         Done<LinkOffer> done) {
  impl_->Make("Connect", &AsyncStub::Connect, address, ToConnectRequest(offer), timeout, kConvert,
              std::move(done));
}

void PeerClient::GetSchema(absl::string_view address, const SchemaQuery& query,
                           absl::Duration timeout, Done<SchemaPart> done) {
  impl_->Make("GetSchema", &AsyncStub::GetSchema, address, ToProto(query), timeout, kConvert,
              std::move(done));
}

void PeerClient::GetBlob(absl::string_view address, const NodeInfo& self, const std::string& run_id,
                         absl::Duration timeout, Done<std::string> done) {
  auto request = RequestFrom<v1::BlobRequest>(self);
  request.set_run_id(run_id);
  impl_->Make(
      "GetBlob", &AsyncStub::GetBlob, address, std::move(request), timeout,
      [](const v1::BlobReply& answer) { return BlobFromProto(answer); }, std::move(done));
}

void PeerClient::PassMemberMessage(absl::string_view address, v1::MemberMessage message,
                                   absl::Duration timeout, Done<v1::MemberReply> done) {
  impl_->Make(
      "PassMemberMessage", &AsyncStub::PassMemberMessage, address, std::move(message), timeout,
      [](const v1::MemberReply& answer) { return absl::StatusOr<v1::MemberReply>(answer); },
      std::move(done));
}

void PeerClient::Look(absl::string_view address, const NodeInfo& self, uint32_t padding_bytes,
                      absl::Duration timeout, Done<v1::ProbeReply> done) {
  auto request = RequestFrom<v1::ProbeRequest>(self);
  request.set_padding_bytes(padding_bytes);
  impl_->Make(
      "Probe", &AsyncStub::Probe, address, std::move(request), timeout,
      [](v1::ProbeReply& answer) {
        answer.set_caller_host(CleanText(answer.caller_host(), kControlAddressBytesMax));
        return absl::StatusOr<v1::ProbeReply>(std::move(answer));
      },
      std::move(done), padding_bytes > 0 ? ChannelUse::kBulk : ChannelUse::kCalls);
}

void PeerClient::AwaitTunnels(absl::string_view address, const NodeInfo& self, NodeId host,
                              Done<TunnelTickets> done) {
  auto request = RequestFrom<v1::AwaitTunnelsRequest>(self);
  *request.mutable_meant_for() = ToProto(host);
  impl_->Make("AwaitTunnels", &AsyncStub::AwaitTunnels, address, std::move(request),
              2 * kTunnelWait, kConvert, std::move(done));
}

std::shared_ptr<Pipe> PeerClient::OpenPipe(absl::string_view address, const PipeRequest& request) {
  return impl_->OpenPipe(address, request);
}

void PeerClient::TryBack(absl::string_view address, v1::TryBackRequest request,
                         absl::Duration timeout, Done<v1::TryBackReply> done) {
  request.set_protocol_version(kProtocolVersion);
  impl_->Make(
      "TryBack", &AsyncStub::TryBack, address, std::move(request), timeout,
      [](v1::TryBackReply& answer) { return absl::StatusOr<v1::TryBackReply>(std::move(answer)); },
      std::move(done));
}

}  // namespace weightmesh
