// Keeps each of gRPC's writes to a socket below 64 KiB, to save processor time on a rate-limited
// link. gRPC has no setting for that, so the daemon intercepts sendmsg. Any thread may use it.
//
// The kernel joins writes into packets of up to 64 KiB, which normally only the network card
// splits. A token bucket with the usual burst of 64 KiB cannot pass such a packet whole. So the
// kernel splits it, and then spends as long on its parts as TLS and gRPC take together.
#pragma once

#include <sys/socket.h>

namespace weightmesh {

// Called by the daemon's own sendmsg (ucx/tcp_guard.cc), and returns a flag to add. If `message`
// consists of gRPC's TLS buffers, this drops those beyond the limit. gRPC sees a partial write, and
// sends them next. The result is then MSG_EOR, which keeps the kernel from joining the two writes
// again. For any other message it is 0.
int ShortenSend(msghdr* message);

}  // namespace weightmesh
