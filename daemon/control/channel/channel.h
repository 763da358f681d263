// Opens gRPC channels; any thread.
#pragma once

#include <memory>

#include "absl/strings/string_view.h"

namespace grpc {
class Channel;
}

namespace weightmesh {

struct Proxy;
struct TlsMaterial;

enum class ChannelUse {
  kCalls,
  // The channel has a connection that no other shares, so no call waits behind its data. Full
  // queues delay its pings, so it takes 20 s to notice a broken connection.
  kBulk,
};

// Whether `address` is "@NAME", a Unix socket in the abstract namespace. ParseHostPort refuses
// these, so no other daemon can name one.
inline bool IsLocalSocket(absl::string_view address) {
  return !address.empty() && address[0] == '@';
}

// A channel to "host:port", which connects when it is first used. If the daemon does not answer,
// the channel tries again after 100 ms, later once a second. It notices a broken connection within
// 10 s. It goes through `proxy`, unless that is null. An answer may have at most `answer_bytes_max`
// bytes. Speaks TLS with the certificate in `tls` (tls/tls_channel.h), or plaintext if that is
// null. REQUIRES: ParseHostPort accepts `address`, or it is a local socket.
std::shared_ptr<grpc::Channel> OpenChannel(absl::string_view address, int answer_bytes_max,
                                           const TlsMaterial* tls = nullptr,
                                           ChannelUse use = ChannelUse::kCalls,
                                           const Proxy* proxy = nullptr);

}  // namespace weightmesh
