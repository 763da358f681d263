// PathCheck: finds out whether a transport (*path*) to another daemon can work at all, and if not,
// tells the user why. It uses only control calls and TCP connections. If it finds no problem, the
// caller goes on to test the path with real data. Used on the event loop's thread.
//
// The hard case is UCX over TCP. It connects to the address of the other daemon's own interface,
// and both daemons dial. Behind NAT that address leads nowhere, or to some other daemon, or to this
// one.
#pragma once

#include <functional>
#include <string>

#include "daemon/control/convert/link_offer.h"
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

  // Checks `path` to the daemon that has made the offer `theirs`. Calls `done` once, later.
  void Check(const LinkOffer& theirs, DataPath path, const Done& done);

 private:
  // The further steps for TCP. `reply` is the other daemon's answer to the first call.
  void CheckTcp(const LinkOffer& theirs, const v1::ProbeReply& reply, const Done& done);
  void CheckDataPort(const LinkOffer& theirs, const v1::ProbeReply& reply, const Done& done);

  const PathCheckOptions options_;
  PortTrials ports_;
};

}  // namespace weightmesh
