// Keeps UCX 1.13 from ending the process when an endpoint fails before it is connected. UCX calls
// that handshake *wireup*.
//
// An endpoint that fails or is closed discards the messages that wait to be sent. UCX 1.13 asserts
// that its own wireup request is not among them (ucp_request_send_state_ff). But it is, if the
// network delivers nothing. Later releases have no such assertion.
#pragma once

namespace weightmesh {

// From now on, UCX discards such a message without that assertion, on all threads. Call it only in
// a process that has loaded UCX 1.13.
void GuardWireup();

}  // namespace weightmesh
