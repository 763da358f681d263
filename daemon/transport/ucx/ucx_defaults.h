// Our settings of UCX, which apply unless the user has set them. Pure, any thread.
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

// `network_devices` as in UCX_NET_DEVICES; empty: UCX chooses.
std::vector<UcxDefault> UcxDefaults(UcxVersion version, UcxNetwork network,
                                    const std::string& network_devices);

// The name of a setting for ucp_config_modify.
std::string KeyOfSetting(const std::string& name, UcxVersion version);

// The largest message that UCX sends over TCP with our defaults and these sizes of its segments.
size_t TcpSendBytesMax(UcxVersion version, size_t send_segment, size_t receive_segment);

}  // namespace weightmesh
