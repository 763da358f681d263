// Keeps each write of gRPC to a socket below 64 KiB. Any thread.
//
// The kernel joins writes into packets of up to 64 KiB, which only the network card splits. A token
// bucket with the usual burst of 64 KiB cannot pass such a packet whole, so the kernel splits it,
// and then spends as long on its parts as TLS and gRPC take together.
#pragma once

#include <sys/socket.h>

namespace weightmesh {

// For the program's sendmsg (ucx/tcp_guard.cc). If `message` is a run of TLS buffers, this drops
// its last parts, which the caller sends next, and returns MSG_EOR, which keeps the kernel from
// joining it with them. Otherwise it returns 0.
int ShortenSend(msghdr* message);

}  // namespace weightmesh
