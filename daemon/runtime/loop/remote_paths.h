// RemotePaths: a daemon's transports to other daemons, as they were opened at its start. The
// DataPlane takes them over. A *path* is one of RDMA, TCP and the gRPC stream. Daemons *offer* each
// other their paths, and each link uses the best one that works. Plain data.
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

// One opened transport.
struct RemoteTransport {
  std::string kind;  // "ucx", "loopback"
  std::unique_ptr<Transport> transport;
  std::map<std::string, std::string> settings;  // in effect, to be shown to operators
  bool has_rdma = false;                        // it uses RDMA, or needs no network at all
  // Whether RDMA can read and write GPU memory directly. Null: always true.
  std::function<bool()> rdma_reaches_gpus = nullptr;
};

// One path. It has no transport if this daemon cannot use it.
struct RemotePath {
  std::unique_ptr<Transport> transport = nullptr;
  // What other daemons are told about it. DataPlane fills in the address. The offer names a problem
  // if there is no transport.
  PathOffer offer = {};
  // Why a peer's transport with these properties cannot work with this one, or an empty string.
  // Null: all can.
  std::function<std::string(absl::string_view traits)> why_unfit = nullptr;
};

struct RemotePaths {
  RemotePaths() = default;
  // For a daemon with only one transport, as in tests. It offers no choice.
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
  std::string unused_rdma;  // as in links.proto
  // Where this daemon listens, if the address that it announces is translated, as by NAT.
  std::string inner_address;
  // As in RemoteTransport, for all paths together.
  std::map<std::string, std::string> settings;
  bool has_rdma = false;
  std::function<bool()> rdma_reaches_gpus = nullptr;
};

}  // namespace weightmesh
