// PeerService: passes the calls of other daemons to a PeerHandler; runs on gRPC's threads.
#pragma once

#include <memory>

#include "daemon/control/access/gatekeeper.h"
#include "daemon/control/peer/peer_handler.h"

namespace grpc {
class Service;
}

namespace weightmesh {

class ServedPipes;

// The service of proto/weightmesh/v1/peer.proto, on gRPC's callback API. `handler` and `pipes` must
// outlive it. The handler gets only correct messages: the service itself answers
// FAILED_PRECONDITION to an unknown protocol version, and INVALID_ARGUMENT to a malformed message.
// With a gatekeeper it answers PERMISSION_DENIED to a message of a node that does not fit the
// caller's certificate. Null: the port speaks plaintext.
std::unique_ptr<grpc::Service> MakePeerService(PeerHandler* handler, ServedPipes* pipes,
                                               std::shared_ptr<Gatekeeper> gatekeeper);

}  // namespace weightmesh
