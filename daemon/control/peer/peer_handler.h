// PeerHandler: the interface by which PeerService, on gRPC's threads, asks the core.
#pragma once

#include <functional>
#include <memory>
#include <string>

#include "absl/status/statusor.h"
#include "daemon/control/convert/indirect_probe.h"
#include "daemon/control/convert/link_offer.h"
#include "daemon/control/convert/schema_part.h"
#include "daemon/core/messages/sync_message.h"
#include "proto/weightmesh/v1/peer.pb.h"

namespace weightmesh {
namespace collective {
struct MemberMessage;
}  // namespace collective

// Several gRPC threads call the methods at the same time, with messages that FromProto has checked.
// The methods must not block. Each calls `done` at most once, on any thread, perhaps before it
// returns; with ResourceExhausted if the core's queue is full. If `done` is destroyed without a
// call, the answer is UNAVAILABLE.
class PeerHandler {
 public:
  template <typename T>
  using Done = std::function<void(absl::StatusOr<T>)>;

  virtual ~PeerHandler() = default;

  // Takes the message in, and answers with this node's own sync. AlreadyExists: the sender's
  // node_id belongs to another live process.
  virtual void OnSync(SyncMessage message, Done<SyncMessage> done) = 0;
  // Answers with the failure detector's answer. AlreadyExists as for OnSync; Aborted as for
  // PeerService.Gossip.
  virtual void OnGossip(swim::Message message, Done<swim::Message> done) = 0;
  // Answers when the target has been probed. Errors as for OnGossip.
  virtual void OnIndirectProbe(IndirectProbeQuery query, Done<IndirectProbeResult> done) = 0;
  // Answers with this node's own identity.
  virtual void OnProbe(NodeInfo peer, Done<NodeInfo> done) = 0;
  // Answers with this node's own offer. FailedPrecondition: the kinds of transport differ;
  // AlreadyExists as for OnSync.
  virtual void OnConnect(LinkOffer offer, Done<LinkOffer> done) = 0;
  // Answers with a part of a schema. NotFound: no replica here has it.
  virtual void OnGetSchema(SchemaQuery query, Done<SchemaPart> done) = 0;
  // Answers with the blob that a trainer of the run has set here. NotFound: there is none.
  virtual void OnGetBlob(std::string run_id, Done<std::string> done) = 0;
  // Answers when the caller's ports have been tried.
  virtual void OnTryBack(v1::TryBackRequest request, Done<v1::TryBackReply> done) = 0;
  // Answers when the core has the message. Aborted: it does not know the sender.
  virtual void OnMemberMessage(std::shared_ptr<const collective::MemberMessage> message,
                               Done<v1::MemberReply> done) = 0;
};

}  // namespace weightmesh
