// The daemon's own settings for UCX, each with its reason. They apply unless the user has set the
// same variables. They depend on UCX's version, and on whether the worker is for TCP or for RDMA.
// Most avoid a hang or a crash, or let daemons with different versions of UCX work together.
#include "daemon/transport/ucx/ucx_defaults.h"

#include <algorithm>

#include "absl/strings/string_view.h"
#include "absl/strings/strip.h"

namespace weightmesh {
namespace {

constexpr UcxVersion kFirstWithLargeSegments(1, 20);

// A *segment* here is UCX's buffer for one TCP message. A message must fit the receive segment of
// its receiver, or that process ends. The smallest one in use is 64 KiB, so no daemon sends more.
void AddForTcp(UcxVersion version, const std::string& devices, std::vector<UcxDefault>& defaults) {
  // By default connect() blocks. If a peer does not answer, that takes minutes, and holds up the
  // pulls from all other peers.
  defaults.push_back({"TCP_CONN_NB", "y"});
  if (version >= kFirstWithLargeSegments) {
    // Daemons of weightmesh 0.1 send messages of 512 KiB with this UCX, and must still be received.
    defaults.push_back({"TCP_RX_SEG_SIZE", "512k"});
    defaults.push_back({"TCP_TX_SEG_SIZE", "64k"});
    // Exclude the protocol that would send messages as large as our own receive segment.
    defaults.push_back({"PROTOS", "^rndv/am/zcopy"});
  } else {
    // These are UCX's own values. They are set because other code here must know them.
    defaults.push_back({"TCP_RX_SEG_SIZE", "64k"});
    defaults.push_back({"TCP_TX_SEG_SIZE", "8k"});
    // A rendezvous by PUT from UCX 1.18 delivers no data to UCX 1.22.
    if (version > UcxVersion(1, 13)) defaults.push_back({"TCP_PUT_ENABLE", "n"});
  }
  // Newer releases do not use a bridge by default, even if it is the only interface with an
  // address.
  if (version >= UcxVersion(1, 16) && !devices.empty()) {
    defaults.push_back({"TCP_BRIDGE_ENABLE", "y"});
  }
}

void AddForRdma(UcxVersion version, std::vector<UcxDefault>& defaults) {
  // UCX's caches keep memory locked after it is unregistered. We register each area only once, so
  // they gain nothing.
  defaults.push_back({"RCACHE_ENABLE", "n"});
  if (version < UcxVersion(1, 16)) defaults.push_back({"IB_RCACHE_MAX_UNRELEASED", "0"});
  // An RDMA READ from a dead process gets no answer, and fails only after these retries. Soft-RoCE
  // takes UCX's default of 7 to mean for ever.
  defaults.push_back({"RC_RETRY_COUNT", "6"});
  defaults.push_back({"RC_TIMEOUT", "500ms"});
  // Older releases drop every datagram of RoCE over IPv4 in this check, unless the driver delivers
  // its header as mlx5 does. The check only tells the addresses of one port apart, which queue
  // pairs do, too.
  if (version < UcxVersion(1, 19)) defaults.push_back({"UD_VERBS_ETH_DGID_CHECK", "n"});
}

}  // namespace

std::vector<UcxDefault> UcxDefaults(UcxVersion version, UcxNetwork network,
                                    const std::string& network_devices) {
  std::vector<UcxDefault> defaults;
  // UCX's cache of memory types is wrong when an address is used again for another type. We do not
  // need it, as each operation names the type.
  defaults.push_back({"MEMTYPE_CACHE", "n"});
  if (!network_devices.empty()) defaults.push_back({"NET_DEVICES", network_devices});
  // How soon UCX notices that a peer has lost its side of an idle endpoint. UCX's default is 20 s.
  defaults.push_back({"KEEPALIVE_INTERVAL", "1s"});
  if (network != UcxNetwork::kRdma) AddForTcp(version, network_devices, defaults);
  if (network == UcxNetwork::kRdma) AddForRdma(version, defaults);
  return defaults;
}

// Before 1.17 the settings of a transport must not have the transport's prefix; with the prefix UCX
// ignores them.
std::string KeyOfSetting(const std::string& name, UcxVersion version) {
  if (version >= UcxVersion(1, 17)) return name;
  absl::string_view key = name;
  if (absl::ConsumePrefix(&key, "UD_VERBS_")) return "UD_" + std::string(key);
  if (!absl::ConsumePrefix(&key, "TCP_")) absl::ConsumePrefix(&key, "IB_");
  return std::string(key);
}

// Older releases may send as much as their own receive segment holds. Newer ones, with the settings
// above, send at most a send segment, or one piece of weights.
size_t TcpSendBytesMax(UcxVersion version, size_t send_segment, size_t receive_segment) {
  constexpr size_t kPushedPieceMax = size_t{64} << 10;
  if (version < kFirstWithLargeSegments) return receive_segment;
  return std::max(send_segment, std::min(receive_segment, kPushedPieceMax));
}

}  // namespace weightmesh
