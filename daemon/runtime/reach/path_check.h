// PathCheck: finds out by calls whether a path to another daemon is worth a trial pull, and if not,
// why. Used on the executor's thread.
//
// UCX connects to the address of the other daemon's interface, and both daemons dial. Behind
// address translation that address leads nowhere, or to some other daemon, or to this one.
#pragma once

#include <functional>
#include <string>

#include "daemon/control/peer/link_offer.h"
#include "daemon/runtime/loop/path_trials.h"
#include "daemon/runtime/reach/port_trials.h"
#include "daemon/runtime/reach/router.h"

namespace weightmesh {

// All pointers must outlive the check.
struct PathCheckOptions {
  NodeInfo self;
  Executor* executor = nullptr;
  PeerClient* peers = nullptr;
  Router* router = nullptr;
  // Whether an interface of this machine has the address.
  std::function<bool(const std::string& ip)> is_own;
};

class PathCheck {
 public:
  using Done = std::function<void(CheckedPath)>;

  explicit PathCheck(PathCheckOptions options)
      : options_(std::move(options)), ports_(options_.executor) {}

  // Calls `done` once, later.
  void Check(const LinkOffer& theirs, DataPath path, const Done& done);

 private:
  void CheckTcp(const LinkOffer& theirs, const v1::ProbeReply& reply, const Done& done);
  void CheckDataPort(const LinkOffer& theirs, const v1::ProbeReply& reply, const Done& done);

  const PathCheckOptions options_;
  PortTrials ports_;
};

}  // namespace weightmesh
