// Keeps each of gRPC's writes to a socket below 64 KiB, to save processor time on a rate-limited
// link. gRPC has no setting for that, so the daemon intercepts sendmsg, and calls ShortenSend.
//
// The kernel joins writes into packets of up to 64 KiB, which normally only the network card
// splits. A token bucket with the usual burst of 64 KiB cannot pass such a packet whole. So the
// kernel splits it, and then spends as long on its parts as TLS and gRPC take together.
#include "daemon/transport/stream/short_sends.h"

#include <algorithm>
#include <cstddef>
#include <span>

namespace weightmesh {
namespace {

// gRPC encrypts into buffers of this size.
constexpr size_t kTlsBufferBytes = 8 << 10;
// 56 KiB leave room below 64 KiB for the headers of all the packets.
constexpr size_t kSendBytesMax = 7 * kTlsBufferBytes;

}  // namespace

// Drops the last buffers of `message`, which gRPC takes for a partial write, and sends next.
// Returns the flag to add to the call: MSG_EOR keeps the kernel from joining the two writes again.
int ShortenSend(msghdr* message) {
  const std::span<const iovec> parts(message->msg_iov, message->msg_iovlen);
  const auto is_large = [](const iovec& part) { return part.iov_len > kTlsBufferBytes; };
  // Only gRPC's TLS writes are changed. They have several small buffers, and no control data.
  if (parts.size() < 2 || message->msg_controllen > 0 || std::ranges::any_of(parts, is_large)) {
    return 0;
  }
  size_t count = 0;
  for (size_t bytes = 0; count < parts.size(); ++count) {
    bytes += parts[count].iov_len;
    if (bytes > kSendBytesMax) break;
  }
  message->msg_iovlen = count;
  return MSG_EOR;
}

}  // namespace weightmesh
