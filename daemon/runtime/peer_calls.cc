// Makes the gRPC calls to other daemons. The daemon's *core* is a state machine without I/O, which
// returns *actions* and takes *events*. Each Run turns one action into a call, and feeds the result
// back as an event.
//
// All calls go through the Router, which finds the address to dial, and repeats a call if it finds
// another route. So each passes it two functions: one that makes an attempt at a given address, and
// one that takes the final result. Two statuses have a special meaning. NotFound: another daemon
// answers at that address. AlreadyExists: another process has this daemon's id.
//
// A *node* is one daemon, and a *session* one process of it. Most messages name the node that they
// are `meant_for`, so that another daemon at that address can refuse them. CallsAreSlow means that
// the mesh is overloaded. All results are fed to the core on its own thread.
#include "daemon/runtime/peer_calls.h"

#include <algorithm>
#include <utility>

#include "absl/strings/match.h"
#include "daemon/control/convert/convert_peer.h"
#include "daemon/runtime/attach/blob_fetch.h"

namespace weightmesh {
namespace {

// A new data link waits for the test of its best transport: the minimum plus this many round trips,
// up to the maximum. After that its first transfers use the next best one.
constexpr absl::Duration kBestPathWaitMin = absl::Seconds(1);
constexpr absl::Duration kBestPathWaitMax = absl::Seconds(3);
constexpr int kBestPathRoundTrips = 10;

absl::Status AnotherAnswers() {
  return absl::NotFoundError("another daemon answers at its address");
}

std::string ReasonOf(const absl::Status& status) { return std::string(status.message()); }

}  // namespace

// `timeout`, or longer if a call to the farthest daemon may take longer.
absl::Duration PeerCalls::ForDistance(absl::Duration timeout) const {
  return std::max(timeout, options_.loop->core().LongestCallTimeout());
}

// Asks for a diagnosis of the network to `callee`, which may be losing packets. That costs both
// sides several handshakes. So it is skipped under overload, where the cause is known, and for a
// daemon that is not dialed directly.
void PeerCalls::DiagnosePacketLoss(const Callee& callee) {
  // The routes after kSeed lead through a proxy or a tunnel.
  if (options_.loop->core().CallsAreSlow() || options_.router->RouteOf(callee).kind > Route::kSeed)
    return;
  options_.on_doubt(options_.router->AddressOf(callee));
}

// Exchanges the full status with a daemon. `action.node` is zero for a *seed*, a configured address
// whose daemon is not known yet.
void PeerCalls::Run(const Sync& action) {
  const Callee callee{action.node, action.address};
  SyncMessage message = options_.loop->core().MakeSync();
  message.meant_for = action.node;
  options_.router->set_calls_are_slow(options_.loop->core().CallsAreSlow());
  // Hints ask the callee to dial back if it cannot be dialed, and offer to relay for it.
  message.hints = options_.router->HintsFor(callee);
  options_.router->Call<SyncMessage>(
      callee, action.timeout,
      [this, message = std::move(message)](const std::string& address, absl::Duration timeout,
                                           Done<SyncMessage> done) {
        options_.peers->Sync(address, message, timeout, std::move(done));
      },
      [this, callee](absl::StatusOr<SyncMessage> answer) {
        const auto& [node, address] = callee;
        if (answer.ok()) {
          // If a seed has answered, the router learns that its address leads to that daemon.
          options_.router->Synced(answer->self, answer->hints, node.IsZero() ? address : "");
          return Feed(SyncAnswered{address, *std::move(answer), node});
        }
        const absl::Status& status = answer.status();
        if (absl::IsAlreadyExists(status))
          return Feed(SyncRefused{address, ReasonOf(status), node});
        // A sync is large, so a timeout may mean a network that drops large packets.
        if (absl::IsDeadlineExceeded(status)) DiagnosePacketLoss(callee);
        Feed(SyncFailed{.address = address,
                        .reason = ReasonOf(status),
                        .is_another = absl::IsNotFound(status),
                        .node = node});
      });
}

// A ping of the failure detector.
void PeerCalls::Run(const Probe& action) {
  const NodeId node = action.node;
  if (action.follows_loss) DiagnosePacketLoss({node, action.address});  // data from it was lost
  options_.router->Call<NodeInfo>(
      {node, action.address}, action.timeout,
      [this, node](const std::string& address, absl::Duration timeout, Done<NodeInfo> done) {
        options_.peers->Probe(address, options_.self, timeout,
                              [node, done = std::move(done)](absl::StatusOr<NodeInfo> answer) {
                                if (answer.ok() && answer->node_id != node)
                                  answer = AnotherAnswers();
                                done(std::move(answer));
                              });
      },
      [this, node](const absl::StatusOr<NodeInfo>& answer) {
        if (answer.ok()) return Feed(ProbeAnswered{node, answer->session});
        Feed(ProbeFailed{node, ReasonOf(answer.status())});
      });
}

// A message of the SWIM membership protocol. It has nothing to do with gossiping weights.
void PeerCalls::Run(const Gossip& action) {
  options_.router->Call<swim::Message>(
      {action.message.meant_for, action.address}, action.timeout,
      [this, message = action.message](const std::string& address, absl::Duration timeout,
                                       Done<swim::Message> done) {
        options_.peers->Gossip(address, message, timeout, std::move(done));
      },
      [this, address = action.address, probe = action.probe](absl::StatusOr<swim::Message> answer) {
        if (answer.ok()) return Feed(GossipAnswered{address, probe, *std::move(answer)});
        Feed(GossipFailed{.address = address,
                          .probe = probe,
                          .reason = ReasonOf(answer.status()),
                          .refused = absl::IsAlreadyExists(answer.status())});
      });
}

// Asks the daemon `via` to ping another one, which does not answer this one.
void PeerCalls::Run(const swim::IndirectProbe& action) {
  options_.router->Call<IndirectProbeResult>(
      {action.via, action.via_address}, action.timeout,
      [this, query = IndirectProbeQuery{action.message, action.target, action.timeout}](
          const std::string& address, absl::Duration /*timeout*/, Done<IndirectProbeResult> done) {
        options_.peers->IndirectProbe(address, query, std::move(done));
      },
      [this, probe = action.id](const absl::StatusOr<IndirectProbeResult>& result) {
        if (!result.ok()) return Feed(IndirectProbeFailed{probe});
        // `ack` says that the target has answered `via`.
        Feed(IndirectProbeAnswered{probe, result->ack, result->message});
      });
}

// Opens the link over which weights move.
void PeerCalls::Run(const Connect& action) {
  LinkTo({action.node, action.address}, action.timeout,
         [this, node = action.node](const absl::StatusOr<SessionId>& linked) {
           if (linked.ok()) return Feed(LinkReady{node, *linked});
           Feed(LinkFailed{node, ReasonOf(linked.status())});
         });
}

// Delivers a message of a collective between the machines of `weightmesh run --ddp`.
void PeerCalls::Run(const SendMemberMessage& action) {
  options_.router->Call<v1::MemberReply>(
      {action.message->meant_for, action.address}, action.timeout,
      [this, message = action.message](const std::string& address, absl::Duration timeout,
                                       Done<v1::MemberReply> done) {
        options_.peers->PassMemberMessage(address, ToProto(*message), timeout, std::move(done));
      },
      [this, attach = action.attach,
       call = action.call](const absl::StatusOr<v1::MemberReply>& reply) {
        const bool is_port_closed =
            absl::StrContains(reply.status().message(), "Connection refused");
        Feed(MemberMessageEnded{
            .attach = attach,
            .call = call,
            .has_arrived = reply.ok(),
            .is_daemon_gone = is_port_closed || absl::IsNotFound(reply.status())});
      });
}

// Exchanges offers of transports with a daemon, opens the data link, and waits a moment until the
// best transport has been tested. `done` gets that daemon's session.
void PeerCalls::LinkTo(const Callee& callee, absl::Duration timeout, Done<SessionId> done) {
  const NodeId node = callee.node;
  LinkOffer offer = options_.data_plane->OfferTo(node);
  offer.meant_for = node;
  options_.router->Call<LinkOffer>(
      callee, timeout,
      [this, offer](const std::string& address, absl::Duration left, Done<LinkOffer> answered) {
        options_.peers->Connect(address, offer, left, std::move(answered));
      },
      [this, node, done = std::move(done),
       began = Executor::Now()](const absl::StatusOr<LinkOffer>& theirs) {
        if (!theirs.ok()) return done(theirs.status());
        if (theirs->self.node_id != node) return done(AnotherAnswers());
        if (absl::Status link = options_.data_plane->Link(*theirs); !link.ok()) return done(link);
        const absl::Duration wait = std::min(
            kBestPathWaitMin + kBestPathRoundTrips * (Executor::Now() - began), kBestPathWaitMax);
        options_.data_plane->AwaitPath(node, wait,
                                       [done, session = theirs->self.session] { done(session); });
      });
}

// Fetches a part of a run's list of tensors.
void PeerCalls::AskForSchema(const std::string& address, SchemaQuery query, absl::Duration timeout,
                             Done<SchemaPart> done) {
  query.self = options_.self;
  options_.router->Ask<SchemaPart>(
      address, ForDistance(timeout),
      [this, query](const std::string& dialed, absl::Duration left, Done<SchemaPart> answered) {
        options_.peers->GetSchema(dialed, query, left, std::move(answered));
      },
      std::move(done));
}

// Fetches the small *blob* of user data that a run's trainers have left for those who join, from
// one of the daemons that have it.
void PeerCalls::AskForBlob(const std::string& run_id, std::function<void(std::string)> done) {
  BlobFetchOptions options;
  options.addresses = BlobHosts(options_.loop->core().Topology(Executor::Now(), run_id), run_id);
  options.ask = [this, run_id](const std::string& address, absl::Duration timeout,
                               Done<std::string> answered) {
    options_.router->Ask<std::string>(
        address, ForDistance(timeout),
        [this, run_id](const std::string& dialed, absl::Duration left, Done<std::string> got) {
          options_.peers->GetBlob(dialed, options_.self, run_id, left, std::move(got));
        },
        std::move(answered));
  };
  FetchBlob(std::move(options), std::move(done));
}

}  // namespace weightmesh
