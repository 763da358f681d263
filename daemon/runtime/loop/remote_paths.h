// RemotePaths: the transports of a daemon to other daemons, and what it offers of them; plain data.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <string>
#include <utility>

#include "absl/strings/string_view.h"
#include "daemon/core/paths/link_plan.h"
#include "daemon/transport/transport.h"

namespace weightmesh {

// One transport to other daemons.
struct RemoteTransport {
  std::string kind;  // "ucx", "loopback"
  std::unique_ptr<Transport> transport;
  std::map<std::string, std::string> settings;  // for GetConfig
  bool has_rdma = false;                        // or needs no network
  // UcxTransport::rdma_reaches_gpus; null: always true.
  std::function<bool()> rdma_reaches_gpus = nullptr;
};

struct RemotePath {
  std::unique_ptr<Transport> transport = nullptr;
  // DataPlane fills in the address. It has a problem if there is no transport, and may have one
  // even if there is: then only daemons of earlier releases get the path.
  PathOffer offer = {};
  // UcxTransport::WhyUnfit; null: all fit.
  std::function<std::string(absl::string_view traits)> why_unfit = nullptr;
};

struct RemotePaths {
  RemotePaths() = default;
  // A daemon with one transport. It offers no choice, as daemons of earlier releases did.
  explicit RemotePaths(RemoteTransport only)
      : kind(std::move(only.kind)),
        offers_choice(false),
        settings(std::move(only.settings)),
        has_rdma(only.has_rdma),
        rdma_reaches_gpus(std::move(only.rdma_reaches_gpus)) {
    paths[DataPath::kTcp].transport = std::move(only.transport);
  }

  std::string kind;
  ByPath<RemotePath> paths;
  bool offers_choice = true;
  bool requires_encryption = false;
  std::string inner_address;  // for LinkOffer
  // As in RemoteTransport, for all paths together.
  std::map<std::string, std::string> settings;
  bool has_rdma = false;
  std::function<bool()> rdma_reaches_gpus = nullptr;
};

}  // namespace weightmesh
