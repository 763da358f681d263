// PeerClient: calls other daemons over gRPC without blocking; any thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>

#include "absl/status/statusor.h"
#include "absl/strings/string_view.h"
#include "absl/time/time.h"
#include "daemon/control/access/gatekeeper.h"
#include "daemon/control/channel/proxy.h"
#include "daemon/control/convert/indirect_probe.h"
#include "daemon/control/convert/link_offer.h"
#include "daemon/control/convert/pipe_handler.h"
#include "daemon/control/convert/schema_part.h"
#include "daemon/core/messages/sync_message.h"
#include "proto/weightmesh/v1/peer.pb.h"

namespace weightmesh {

struct PeerClientOptions {
  size_t channels_max = 256;  // open channels; the least recently used one closes first
  size_t calls_max = 16384;   // open calls; more fail with ResourceExhausted
  // With a gatekeeper all calls use TLS, and when its certificate changes, new calls use new
  // connections. Null: plaintext.
  std::shared_ptr<Gatekeeper> gatekeeper = nullptr;
  // Called when no connection to `address` comes about, on a gRPC thread; must not block. May be
  // null.
  std::function<void(const std::string& address)> on_no_connection = nullptr;
  Proxy proxy = {};
};

// An address is "host:port", the same after kByProxy, or a local socket as channel.h describes it.
//
// Every method calls `done` exactly once: on a gRPC thread, or before it returns if the call cannot
// start. Errors name the address. Their code is the peer's (FailedPrecondition: unknown protocol
// version), or Unavailable: no daemon answers; DeadlineExceeded: `timeout` has passed; Cancelled:
// by the destructor; InvalidArgument: a wrong address or a malformed answer; PermissionDenied: the
// certificate of the daemon does not fit the node in its answer.
class PeerClient {
 public:
  template <typename T>
  using Done = std::function<void(absl::StatusOr<T>)>;

  explicit PeerClient(const PeerClientOptions& options);
  // Cancels the open calls, and returns when each `done` has returned. Must not run inside a
  // `done`.
  ~PeerClient();
  PeerClient(const PeerClient&) = delete;
  PeerClient& operator=(const PeerClient&) = delete;

  void Sync(absl::string_view address, const SyncMessage& message, absl::Duration timeout,
            Done<SyncMessage> done);
  void Probe(absl::string_view address, const NodeInfo& self, absl::Duration timeout,
             Done<NodeInfo> done);
  void Gossip(absl::string_view address, const swim::Message& message, absl::Duration timeout,
              Done<swim::Message> done);
  // query.timeout is the time limit for this call and for the probe of the target.
  void IndirectProbe(absl::string_view address, const IndirectProbeQuery& query,
                     Done<IndirectProbeResult> done);
  void Connect(absl::string_view address, const LinkOffer& offer, absl::Duration timeout,
               Done<LinkOffer> done);
  // NotFound: that daemon does not have the schema.
  void GetSchema(absl::string_view address, const SchemaQuery& query, absl::Duration timeout,
                 Done<SchemaPart> done);

  // Gets the blob for joining replicas, at most attach::kBlobBytesMax. NotFound: no trainer of the
  // run has set one at that daemon.
  void GetBlob(absl::string_view address, const NodeInfo& self, const std::string& run_id,
               absl::Duration timeout, Done<std::string> done);

  // Asks that daemon to try this one's ports. Fills in the protocol version.
  void TryBack(absl::string_view address, v1::TryBackRequest request, absl::Duration timeout,
               Done<v1::TryBackReply> done);

  void PassMemberMessage(absl::string_view address, v1::MemberMessage message,
                         absl::Duration timeout, Done<v1::MemberReply> done);

  // Probe, for what its whole reply says of the way there. With `padding_bytes` it has a connection
  // of its own, which large packets that vanish would block.
  void Look(absl::string_view address, const NodeInfo& self, uint32_t padding_bytes,
            absl::Duration timeout, Done<v1::ProbeReply> done);

  void AwaitTunnels(absl::string_view address, const NodeInfo& self, NodeId host,
                    Done<TunnelTickets> done);
  // Does not block: a failure ends the pipe. A pipe for segments has a connection of its own. The
  // destructor breaks off all pipes.
  std::shared_ptr<Pipe> OpenPipe(absl::string_view address, const PipeRequest& request);

  // Closes the channel to `address`, after its open calls have ended. A later call opens a new one.
  void Forget(absl::string_view address);
  // Closes the channels that have no connection, and have had no call for more than `unused_for`.
  // gRPC would dial them for ever. Returns the number of channels that stay. To be called at short
  // intervals, and not inside a `done`.
  size_t CloseFailedChannels(absl::Time now, absl::Duration unused_for);

 private:
  class Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace weightmesh
