// Shortens gRPC's writes of TLS data to below 64 KiB, because the kernel is slow to split larger
// packets on a rate-limited link. short_sends.h has the details.
#include "daemon/transport/stream/short_sends.h"

#include <algorithm>
#include <cstddef>
#include <span>

namespace weightmesh {
namespace {

// gRPC encrypts into buffers of this size.
constexpr size_t kTlsBufferBytes = 8 << 10;
// This leaves room for the headers of all packets.
constexpr size_t kSendBytesMax = 7 * kTlsBufferBytes;

}  // namespace

int ShortenSend(msghdr* message) {
  const std::span<const iovec> parts(message->msg_iov, message->msg_iovlen);
  const auto is_large = [](const iovec& part) { return part.iov_len > kTlsBufferBytes; };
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
