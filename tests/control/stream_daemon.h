// StreamDaemon: a test fixture with just the parts of a daemon that the gRPC stream transport
// needs, namely the transport, a gRPC server on a free port, and a client.
//
// It implements Transport by forwarding to the real one, so that the tests which all transports
// must pass also run over real gRPC on loopback. A *pipe* is one bidirectional gRPC call that
// carries frames between two daemons, and a *pull* is a request for a peer's data.
#pragma once

#include <atomic>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "daemon/control/peer/peer_client.h"
#include "daemon/control/server.h"
#include "daemon/core/base/mutex.h"
#include "daemon/transport/stream/stream_transport.h"
#include "tests/transport/conformance.h"

namespace weightmesh {

// A pipe's greeting needs the daemon's node_id, but the tests do not tell a transport its id. So
// the fixtures share this table, which learns the ids from the links that other transports open.
class NodesByAddress {
 public:
  void Learn(const PeerLink& link) {
    const MutexLock lock(&mutex_);
    nodes_[link.address] = link.node;
  }
  NodeInfo At(const std::string& address) {
    const MutexLock lock(&mutex_);
    const auto found = nodes_.find(address);
    return {found == nodes_.end() ? NodeId{99, 99} : found->second, 1, address, "test"};
  }

 private:
  Mutex mutex_;
  std::map<std::string, NodeId> nodes_;
};

class StreamDaemon final : public Transport, private PipeHandler {
 public:
  // `gatekeeper` checks TLS certificates, and is null for plaintext.
  StreamDaemon(std::shared_ptr<NodesByAddress> nodes, const std::shared_ptr<Gatekeeper>& gatekeeper,
               const TransportLimits& limits = {})
      : nodes_(std::move(nodes)), peers_({.gatekeeper = gatekeeper}) {
    ServerOptions server;
    server.gatekeeper = gatekeeper;
    server.pipes = this;
    server_ = *ControlServer::Start("127.0.0.1:0", nullptr, nullptr, server);
    StreamOptions options;
    options.dial = [this](NodeId node, const std::string& target) {
      ++pipes_dialed;
      return peers_.OpenPipe(target, {self(), node});
    };
    options.address = server_->address();
    options.encrypted = gatekeeper != nullptr;
    options.pulls_max = limits.pulls_max;
    options.sends_max = limits.sends_max;
    stream_ = NewStreamTransport(std::move(options));
  }
  ~StreamDaemon() override { server_->Shutdown(absl::ZeroDuration()); }

  NodeInfo self() const { return nodes_->At(server_->address()); }
  StreamTransport& stream() { return *stream_; }
  std::atomic<int> pipes_dialed{0};

  void Connect(const PeerLink& link) override {
    nodes_->Learn(link);
    stream_->Connect(link);
  }
  absl::Status Start(TransportSink* sink) override { return stream_->Start(sink); }
  std::string address() const override { return stream_->address(); }
  absl::Status CheckAddress(absl::string_view address) const override {
    return stream_->CheckAddress(address);
  }
  absl::Status Register(const MemoryRegion& memory) override { return stream_->Register(memory); }
  void Unregister(const MemoryRegion& memory) override { stream_->Unregister(memory); }
  void Disconnect(NodeId node, bool force) override { stream_->Disconnect(node, force); }
  void Pull(const PullRequest& request, const MemoryRegion& landing) override {
    stream_->Pull(request, landing);
  }
  void Cancel(RequestId request_id) override { stream_->Cancel(request_id); }
  void Answer(const PullAnswer& answer) override { stream_->Answer(answer); }
  void Send(const PullAnswer& answer, const MemoryRegion& data, SendId send_id) override {
    stream_->Send(answer, data, send_id);
  }
  std::vector<PathReport> Paths() const override { return stream_->Paths(); }
  uint64_t frames_refused() const override { return stream_->frames_refused(); }
  uint64_t answers_unasked() const override { return stream_->answers_unasked(); }
  uint64_t turns() const override { return stream_->turns(); }
  void Stop() override { stream_->Stop(); }

 private:
  void OnPipe(PipeRequest request, std::shared_ptr<Pipe> pipe, Greet greet) override {
    greet(self());
    stream_->Accept(request.self.node_id, std::move(pipe));
  }
  void OnAwaitTunnels(NodeInfo /*guest*/, NodeId /*meant_for*/,
                      std::function<void(absl::StatusOr<TunnelTickets>)> done) override {
    done(TunnelTickets{{}, /*needless=*/true});
  }

  const std::shared_ptr<NodesByAddress> nodes_;
  std::unique_ptr<ControlServer> server_;
  PeerClient peers_;
  std::unique_ptr<StreamTransport> stream_;
};

}  // namespace weightmesh
