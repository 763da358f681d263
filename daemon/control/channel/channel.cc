// Opens channels with the settings and credentials of the control plane.
#include "daemon/control/channel/channel.h"

#include <grpcpp/grpcpp.h>

#include <string>

#include "absl/strings/escaping.h"
#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_replace.h"
#include "daemon/control/channel/proxy.h"
#include "daemon/control/channel/tls_channel.h"
#include "daemon/transport/stream/kernel_keepalive.h"

namespace weightmesh {
namespace {

constexpr int kBackoffFirstMs = 100;
constexpr int kBackoffMaxMs = 1000;
// A handshake that is given up has cost a busy daemon as much as one that ends, and another
// follows. Packets that nobody acknowledges end it earlier.
constexpr int kConnectTimeoutMs = 60000;
// If the network drops all packets, the channel opens a new connection after this and
// kCallAckTimeoutMs. TCP alone would wait longer and longer between its own attempts.
constexpr int kKeepaliveIntervalMs = 5000;
// A daemon has an open pipe to every source, so the kernel watches those (kernel_keepalive.h).
constexpr int kBulkKeepaliveIntervalMs = 60000;
// Of a connection for calls. To fit the window to the link, gRPC would add a ping to every call.
constexpr int kCallWindowBytes = 4 << 20;

// Adds the scheme, since gRPC would take part of a peer's address ("unix:7") for one.
// Percent-encodes IPv6 addresses, as URIs require.
std::string TargetUri(absl::string_view address) {
  if (IsLocalSocket(address)) return absl::StrCat("unix-abstract:", address.substr(1));
  // gRPC knows this name only from /etc/hosts. It dials the first address by IPv4.
  if (absl::StartsWithIgnoreCase(address, "localhost:")) {
    const absl::string_view port = address.substr(address.find(':'));
    return absl::StrCat("ipv6:%5B::ffff:127.0.0.1%5D", port, ",%5B::1%5D", port);
  }
  return absl::StrCat("dns:///",
                      absl::StrReplaceAll(address, {{"%", "%25"}, {"[", "%5B"}, {"]", "%5D"}}));
}

}  // namespace

std::shared_ptr<grpc::Channel> OpenChannel(absl::string_view address, int answer_bytes_max,
                                           const TlsMaterial* tls, ChannelUse use,
                                           const Proxy* proxy) {
  const bool is_bulk = use == ChannelUse::kBulk;
  grpc::ChannelArguments arguments;
  arguments.SetInt(GRPC_ARG_INITIAL_RECONNECT_BACKOFF_MS, kBackoffFirstMs);
  arguments.SetInt(GRPC_ARG_MAX_RECONNECT_BACKOFF_MS, kBackoffMaxMs);
  arguments.SetInt(GRPC_ARG_MIN_RECONNECT_BACKOFF_MS, kConnectTimeoutMs);
  arguments.SetInt(GRPC_ARG_DNS_MIN_TIME_BETWEEN_RESOLUTIONS_MS, kBackoffMaxMs);
  arguments.SetInt(GRPC_ARG_KEEPALIVE_TIME_MS,
                   is_bulk ? kBulkKeepaliveIntervalMs : kKeepaliveIntervalMs);
  arguments.SetInt(GRPC_ARG_KEEPALIVE_TIMEOUT_MS, is_bulk ? kPipeTimeoutMs : kCallPingTimeoutMs);
  if (is_bulk) {
    arguments.SetInt(GRPC_ARG_USE_LOCAL_SUBCHANNEL_POOL, 1);
    arguments.SetInt(GRPC_ARG_ENABLE_RETRIES, 0);  // their filter costs time for every message
  } else {
    arguments.SetInt(GRPC_ARG_HTTP2_BDP_PROBE, 0);
    arguments.SetInt(GRPC_ARG_HTTP2_STREAM_LOOKAHEAD_BYTES, kCallWindowBytes);
  }
  arguments.SetInt(GRPC_ARG_HTTP2_MAX_PINGS_WITHOUT_DATA, 0);  // no limit
  arguments.SetInt(GRPC_ARG_ENABLE_HTTP_PROXY, 0);
  arguments.SetInt(GRPC_ARG_SERVICE_CONFIG_DISABLE_RESOLUTION, 1);
  arguments.SetMaxReceiveMessageSize(answer_bytes_max);
  if (proxy != nullptr) {
    // gRPC sets the same arguments when it reads the variables itself. TLS begins after CONNECT.
    arguments.SetString("grpc.http_connect_server", std::string(address));
    if (!proxy->credentials.empty()) {
      arguments.SetString("grpc.http_connect_headers",
                          "Proxy-Authorization:Basic " + absl::Base64Escape(proxy->credentials));
    }
    arguments.SetString(GRPC_ARG_DEFAULT_AUTHORITY, std::string(address));
    address = proxy->address;
  }
  return grpc::CreateCustomChannel(
      TargetUri(address),
      tls == nullptr ? grpc::InsecureChannelCredentials() : TlsChannelCredentials(*tls), arguments);
}

}  // namespace weightmesh
