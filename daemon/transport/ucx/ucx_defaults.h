// The daemon's own settings for UCX, which apply unless the user has set the same variables. They
// avoid hangs and crashes, and let different versions of UCX work together. Any thread may call
// these functions.
#pragma once

#include <cstddef>
#include <string>
#include <utility>
#include <vector>

#include "daemon/transport/ucx/ucx_transport.h"

namespace weightmesh {

using UcxVersion = std::pair<unsigned, unsigned>;  // major, minor

struct UcxDefault {
  std::string name;  // of the variable, without UCX_
  std::string value;
};

// The settings for a worker that uses `network`: TCP, RDMA or both. `network_devices` is as in
// UCX_NET_DEVICES; empty: UCX chooses.
std::vector<UcxDefault> UcxDefaults(UcxVersion version, UcxNetwork network,
                                    const std::string& network_devices);

// The name under which ucp_config_modify of that version knows the setting `name`.
std::string KeyOfSetting(const std::string& name, UcxVersion version);

// The largest message that UCX sends over TCP with these defaults, given its TCP_TX_SEG_SIZE and
// TCP_RX_SEG_SIZE in bytes. A peer must be able to receive that.
size_t TcpSendBytesMax(UcxVersion version, size_t send_segment, size_t receive_segment);

}  // namespace weightmesh
