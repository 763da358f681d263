// Checks whether a UCX transport to another daemon can work, before it is tried (path_check.h). It
// asks three questions in turn: does the daemon answer, is an address translated on the way, and is
// its data port open?
#include "daemon/runtime/reach/path_check.h"

#include <utility>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "daemon/core/mesh/membership.h"
#include "daemon/runtime/surroundings/shortage.h"

namespace weightmesh {
namespace {

bool IsFrom(const absl::StatusOr<v1::ProbeReply>& reply, NodeId node) {
  if (!reply.ok()) return false;
  const v1::Id& id = reply->self().node_id();
  return NodeId{id.high(), id.low()} == node;
}

}  // namespace

void PathCheck::Check(const LinkOffer& theirs, DataPath path, const Done& done) {
  const NodeId node = theirs.self.node_id;
  const auto attempt = [this, node](const std::string& address, absl::Duration timeout,
                                    const Router::Done<v1::ProbeReply>& answered) {
    options_.peers->Look(address, options_.self, 0, timeout,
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
        const Done timed = [done, round_trip = Executor::Now() - began](CheckedPath checked) {
          checked.round_trip = round_trip;
          done(std::move(checked));
        };
        if (!reply.ok()) return done({.peer_answers = false});
        if (path != DataPath::kTcp) return timed({});
        CheckTcp(theirs, *reply, timed);
      });
}

void PathCheck::CheckTcp(const LinkOffer& theirs, const v1::ProbeReply& reply, const Done& done) {
  const NodeInfo& peer = theirs.self;
  if (options_.router->RouteOf({peer.node_id, peer.control_address}).kind != Route::kDirect) {
    return done({.problem = absl::StrCat("UCX must dial both ways, and this machine cannot dial ",
                                         peer.control_address)});
  }
  if (theirs.inner_address.empty()) return CheckDataPort(theirs, reply, done);
  // Two machines of one private network reach each other in spite of their outer addresses.
  const auto looked = [=, this](const absl::StatusOr<v1::ProbeReply>& inner) {
    if (IsFrom(inner, theirs.self.node_id)) return CheckDataPort(theirs, *inner, done);
    done({.problem = absl::StrCat("UCX does not pass address translation, and the other machine "
                                  "has the address ",
                                  theirs.inner_address, " behind ", theirs.self.control_address)});
  };
  options_.peers->Look(
      theirs.inner_address, options_.self, 0, PortTrials::kPatience,
      [this, looked, address = theirs.inner_address](absl::StatusOr<v1::ProbeReply> inner) {
        options_.executor->Post([=, this, inner = std::move(inner)] {
          options_.peers->Forget(address);
          looked(inner);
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
    if (const char* shortage = DescriptorShortage(1)) return done({.problem = shortage});
    done({.problem = absl::StrCat("its control port answers, but its data port ", ports,
                                  " does not (", problem,
                                  "); let that port through the firewall "
                                  "(--data-ports gives it a fixed number)")});
  });
}

}  // namespace weightmesh
