// Keeps UCX's TCP transport from three uses of freed memory, on one thread. All three faults are in
// src/uct/tcp of every release so far.
//
// uct_tcp_iface_handle_events first reads from a socket that is ready for both, and then writes.
// The read may bring the peer's last message on a connection that this side has closed, and frees
// the endpoint. This happens when a stopped reader goes on after its link was cut: its socket takes
// data again, and brings that last message at once. So no socket is reported as ready for both.
//
// uct_tcp_ep_progress_am_rx reads as much as a socket has, and then handles one message after the
// other. A wireup message makes UCX open an endpoint to the sender. If that endpoint takes over the
// connection (uct_tcp_ep_replace_ep), the unhandled rest of the read is lost, and UCX uses a null
// buffer. This happens when a peer asks for a connection and gives up while this side is busy. So a
// read ends with a wireup message.
//
// uct_tcp_ep_sendv completes a half-sent message twice if its connection has broken, for example by
// a reset or a timeout. So only a read learns that a connection has broken.
#pragma once

#include <sys/socket.h>

#include <cstddef>

namespace weightmesh {

// Changes four functions of the C library on the calling thread. epoll_wait reports a socket that
// is ready for reading and for writing as ready for one of them, in turns. UCX asks for
// level-triggered events, so the next call reports the other one if the socket is still open. Where
// UCX asks recv for as much as there is, recv ends with the first message after which UCX may lose
// the rest. UCX then asks for `receive_segment` bytes (its TCP_RX_SEG_SIZE) and a header.
// sendmsg reports a broken connection as a full one; such a socket is ready for reading.
// connect sets the timeout of tcp_timeout.h.
void GuardTcp(size_t receive_segment);

// From now on connect asks `check` before it opens a stream socket's connection, on all threads.
// `check` returns 0, or the errno with which connect fails.
using DialCheck = int (*)(const sockaddr* address, socklen_t size);
void CheckDialsBy(DialCheck check);

}  // namespace weightmesh
