// Finds out whether a transport (*path*) to another daemon can work at all, before it is tested
// with data, and words the reason for the user if not. `theirs` is that daemon's offer of
// transports. Each step is asynchronous, and leads to the next:
//
// 1. Check: does the daemon answer a control call? That is all for RDMA and the gRPC stream.
// 2. CheckTcp: can this machine dial its own interface directly? UCX over TCP needs that, in both
//    directions, so it fails behind NAT.
// 3. CheckDataPort: does it see this machine under one of its own addresses, and is its data port
//    open?
#include "daemon/runtime/reach/path_check.h"

#include <utility>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "daemon/core/mesh/membership.h"
#include "daemon/runtime/surroundings/shortage.h"

namespace weightmesh {
namespace {

// Whether the daemon `node` has answered, and not another one at the same address.
bool IsFrom(const absl::StatusOr<v1::ProbeReply>& reply, NodeId node) {
  if (!reply.ok()) return false;
  const v1::Id& id = reply->self().node_id();
  return NodeId{id.high(), id.low()} == node;
}

}  // namespace

void PathCheck::Check(const LinkOffer& theirs, DataPath path, const Done& done) {
  const NodeId node = theirs.self.node_id;
  // Look is a ping whose reply also says from which address it has come.
  const auto attempt = [this, node](const std::string& address, absl::Duration timeout,
                                    const Router::Done<v1::ProbeReply>& answered) {
    options_.peers->Look(address, options_.self, /*padding_bytes=*/0, timeout,
                         [node, answered](absl::StatusOr<v1::ProbeReply> reply) {
                           if (reply.ok() && !IsFrom(reply, node)) {
                             return answered(absl::NotFoundError("another daemon answers"));
                           }
                           answered(std::move(reply));
                         });
  };
  options_.router->Call<v1::ProbeReply>(
      {node, theirs.self.control_address}, kFirstCallTimeout, attempt,
      [=, this, began = Executor::Now()](const absl::StatusOr<v1::ProbeReply>& reply) {
        const Done done_with_round_trip = [done, round_trip =
                                                     Executor::Now() - began](CheckedPath checked) {
          checked.round_trip = round_trip;
          done(std::move(checked));
        };
        if (!reply.ok()) return done({.peer_answers = false});
        if (path != DataPath::kTcp) return done_with_round_trip({});
        CheckTcp(theirs, *reply, done_with_round_trip);
      });
}

void PathCheck::CheckTcp(const LinkOffer& theirs, const v1::ProbeReply& reply, const Done& done) {
  const NodeInfo& peer = theirs.self;
  if (options_.router->RouteOf({peer.node_id, peer.control_address}).kind != Route::kDirect) {
    return done({.problem = absl::StrCat("UCX must dial both ways, and this machine cannot dial ",
                                         peer.control_address)});
  }
  if (theirs.inner_address.empty()) return CheckDataPort(theirs, reply, done);
  // The peer is behind NAT, and inner_address is that of its interface. If both machines are in one
  // private network, that address works all the same.
  const auto on_inner_reply = [=, this](const absl::StatusOr<v1::ProbeReply>& inner) {
    if (IsFrom(inner, theirs.self.node_id)) return CheckDataPort(theirs, *inner, done);
    done({.problem = absl::StrCat("UCX does not pass address translation, and the other machine "
                                  "has the address ",
                                  theirs.inner_address, " behind ", theirs.self.control_address)});
  };
  options_.peers->Look(
      theirs.inner_address, options_.self, /*padding_bytes=*/0, PortTrials::kPatience,
      [this, on_inner_reply, address = theirs.inner_address](absl::StatusOr<v1::ProbeReply> inner) {
        options_.executor->Post([=, this, inner = std::move(inner)] {
          options_.peers->Forget(address);
          on_inner_reply(inner);
        });
      });
}

void PathCheck::CheckDataPort(const LinkOffer& theirs, const v1::ProbeReply& reply,
                              const Done& done) {
  const std::string& seen_as = reply.caller_host();
  if (!seen_as.empty() && !options_.is_own(seen_as)) {
    return done({.problem = absl::StrCat("UCX does not pass address translation, and the other "
                                         "machine sees this one as ",
                                         seen_as)});
  }
  const std::vector<std::string>& listeners = (*theirs.paths)[DataPath::kTcp].listeners;
  ports_.Try(listeners, [done, ports = absl::StrJoin(listeners, ", ")](const std::string& problem) {
    if (problem.empty()) return done({});
    // The connection may have failed only because this daemon is out of descriptors.
    if (const char* shortage = DescriptorShortage(1)) return done({.problem = shortage});
    done({.problem = absl::StrCat("its control port answers, but its data port ", ports,
                                  " does not (", problem,
                                  "); let that port through the firewall "
                                  "(--data-ports gives it a fixed number)")});
  });
}

}  // namespace weightmesh
