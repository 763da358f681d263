// The part of Router that builds *tunnels*. A tunnel carries the bytes of a whole gRPC connection
// to a daemon that cannot be dialed, as behind NAT. Its parts are *pipes* (gRPC streams between
// daemons) and local sockets, which the *splicer* joins in pairs.
//
// Such a daemon is a *guest*: it keeps a long-polling call open at its *host* (it *waits* there).
// To reach it, the host *parks* the near end of a tunnel, and answers that call with a *ticket*.
// The guest then opens a pipe with the ticket. A daemon can have three roles in a tunnel:
//
// - At the start, its gRPC client dials a local socket, the *entrance* (Enter).
// - In the middle, it relays between two others (Relay).
// - At the end, it connects the tunnel to its own gRPC port (LeadToOwnPort).
//
// A *bulk* tunnel is for weights, and is separate so that calls never wait behind those.
//
// A route is kDirect, kSeed or kProxy, for which dials() is true, or it needs a tunnel: kGuest, or
// kRelay through the daemon `via`. OpenEntrances runs before such a route is tested, and
// CloseUnusedEntrances afterwards. entrances_ has them by callee and route. guests_ keeps the
// guests' open calls and the parked tunnels. A pipe's request names the caller, the daemon that it
// dials, the tunnel's target, whether it is bulk, and a ticket. A pipe that is simply let go
// breaks, which its other end sees. Perform carries out what routes_ asks for.
#include "absl/strings/str_cat.h"
#include "absl/strings/strip.h"
#include "daemon/control/base/address.h"
#include "daemon/runtime/reach/router.h"

namespace weightmesh {

// The splicer has a thread of its own, so it starts only with the first tunnel.
absl::Status Router::StartSplicer() {
  if (is_stopped_) return absl::CancelledError("this daemon is stopping");
  if (splicer_ != nullptr) return absl::OkStatus();
  absl::StatusOr<std::unique_ptr<Splicer>> started =
      Splicer::Start(options_.relay_bytes_per_second);
  if (!started.ok()) return started.status();
  splicer_ = *std::move(started);
  return absl::OkStatus();
}

// Logs that tunnels fail for lack of descriptors or threads, but not twice in a row for one cause.
void Router::WarnOnce(const absl::Status& problem) {
  if (!absl::IsResourceExhausted(problem) || problem.message() == last_problem_) return;
  last_problem_ = std::string(problem.message());
  options_.log(/*is_warning=*/true,
               absl::StrCat("daemons that cannot be dialed are out of reach: ", last_problem_));
}

// --- the entrance ---

// The address that the gRPC client must dial to reach `callee` over `route`. For a tunnel it is the
// entrance, if that is open.
std::string Router::AddressOf(const Callee& callee, const Route& route, bool bulk) const {
  if (route.kind == Route::kSeed) return route.via.address;
  // The prefix tells the gRPC client to go through the proxy.
  if (route.kind == Route::kProxy) return absl::StrCat(kByProxy, route.via.address);
  if (route.dials()) return callee.address;
  const auto all = entrances_.find(callee);
  if (all == entrances_.end()) return callee.address;
  const auto found = all->second.find(route);
  if (found == all->second.end() || found->second.calls == nullptr) return callee.address;
  return (bulk ? found->second.bulk : found->second.calls)->address();
}

// Opens the two entrances of a route that is about to be tested, if it needs a tunnel.
absl::Status Router::OpenEntrances(const Callee& callee, const Route& route) {
  if (route.dials()) return absl::OkStatus();
  if (absl::Status started = StartSplicer(); !started.ok()) return started;
  Entrances& entrances = entrances_[callee][route];
  entrances.is_in_trial = true;
  if (entrances.calls != nullptr) return absl::OkStatus();
  const auto open = [&](bool bulk) {
    return Entrance::Open(options_.executor,
                          [this, callee, route, bulk](FileDescriptor connection) {
                            Enter(callee, route, bulk, std::move(connection));
                          });
  };
  auto calls = open(/*bulk=*/false);
  auto bulk = open(/*bulk=*/true);
  if (!calls.ok()) return calls.status();
  if (!bulk.ok()) return bulk.status();
  entrances.calls = *std::move(calls);
  entrances.bulk = *std::move(bulk);
  return absl::OkStatus();
}

// Closes the entrances of all routes that are neither in use nor being tested. Connections that are
// open go on until their calls have ended.
void Router::CloseUnusedEntrances(const Callee& callee) {
  const auto all = entrances_.find(callee);
  if (all == entrances_.end()) return;
  std::erase_if(all->second, [this, used = RouteOf(callee)](const auto& one) {
    const auto& [route, entrances] = one;
    if (route == used || entrances.is_in_trial) return false;
    // Also close the gRPC channel to that entrance, which would dial it again and again.
    if (entrances.calls != nullptr) options_.peers->Forget(entrances.calls->address());
    return true;
  });
  if (all->second.empty()) entrances_.erase(all);
}

// The gRPC client has connected to an entrance. Continues that connection to a guest, or to a
// relay. If that is not possible, it is dropped, which the client sees as a failed connection.
void Router::Enter(const Callee& callee, const Route& route, bool bulk, FileDescriptor connection) {
  Splicer::Tunnel tunnel{.ends = {splicer_->PipeOver(std::move(connection))},
                         .owner = options_.self.node_id};
  const absl::Time now = Executor::Now();
  if (route.kind == Route::kGuest) {
    if (routes_.IsGuest(now, callee)) guests_.Park(now, callee, std::move(tunnel), bulk);
    return SetTimer();
  }
  // The way to a relay must not be relayed itself, or two daemons could be each other's relay.
  const Route to_relay = RouteOf(route.via);
  if (to_relay.kind == Route::kRelay) return;
  tunnel.ends[1] = options_.peers->OpenPipe(
      AddressOf(route.via, to_relay, bulk),
      {.self = options_.self, .meant_for = route.via.node, .target = callee, .bulk = bulk});
  splicer_->Join(std::move(tunnel));
}

// --- pipes that other daemons have dialed ---

// A pipe is for weights, or it is a guest's end of a parked tunnel, a tunnel to this daemon, or one
// to be relayed.
void Router::OnPipe(const PipeRequest& request, std::shared_ptr<Pipe> pipe,
                    const PipeHandler::Greet& greet) {
  const Callee caller{request.self.node_id, request.self.control_address};
  absl::Status splicer_status = request.is_tunnel() ? StartSplicer() : absl::OkStatus();
  if (!splicer_status.ok()) return WarnOnce(splicer_status);
  greet(options_.self);  // sends this side's hello, which accepts the pipe
  if (!request.is_tunnel()) {
    if (options_.stream != nullptr) options_.stream->Accept(caller.node, std::move(pipe));
  } else if (request.ticket != 0) {  // a guest dials back
    std::optional<Splicer::Tunnel> tunnel = guests_.TakeUp(caller, request.ticket);
    if (!tunnel.has_value()) return;
    tunnel->ends[1] = std::move(pipe);
    splicer_->Join(*std::move(tunnel));
  } else if (request.target.node == options_.self.node_id) {
    WarnOnce(LeadToOwnPort(std::move(pipe), caller.node));
  } else {
    Relay(request, std::move(pipe));
  }
}

// Passes a tunnel on, but only to a guest or from a guest. If daemons that normally dial each other
// cannot, the network has split. That should show, and not be bridged over a third daemon's link.
void Router::Relay(const PipeRequest& request, std::shared_ptr<Pipe> pipe) {
  const absl::Time now = Executor::Now();
  const Callee caller{request.self.node_id, request.self.control_address};
  const Callee& target = request.target;
  if (options_.relay_bytes_per_second <= 0) return;  // this daemon does not relay
  Splicer::Tunnel tunnel{.ends = {std::move(pipe)}, .owner = caller.node, .is_relayed = true};
  if (routes_.IsGuest(now, target)) {
    guests_.Park(now, target, std::move(tunnel), request.bulk);
    return SetTimer();
  }
  const Route* route = routes_.Working(target);
  const bool can_dial_target = route != nullptr && route->dials();
  if (!can_dial_target || !routes_.IsGuest(now, caller)) return;
  tunnel.ends[1] = options_.peers->OpenPipe(
      AddressOf(target, *route),
      {.self = options_.self, .meant_for = target.node, .target = target, .bulk = request.bulk});
  splicer_->Join(std::move(tunnel));
}

// Ends a tunnel at this daemon's own gRPC port. `owner` is the daemon whose limit of tunnels it
// counts against.
absl::Status Router::LeadToOwnPort(std::shared_ptr<Pipe> pipe, NodeId owner) {
  absl::StatusOr<FileDescriptor> connection = ConnectToOwnPort(options_.listen_address);
  if (!connection.ok()) return connection.status();
  splicer_->Join({{std::move(pipe), splicer_->PipeOver(*std::move(connection))}, owner});
  return absl::OkStatus();
}

// --- hosts and guests ---

// The host's side: a guest has come to wait. `needless` tells it to stop, as when it can be dialed.
void Router::OnAwaitTunnels(const NodeInfo& guest, Done<TunnelTickets> done) {
  const Callee callee{guest.node_id, guest.control_address};
  const absl::Time now = Executor::Now();
  if (is_stopped_ || !routes_.GuestWaits(now, callee))
    return done(TunnelTickets{{}, /*needless=*/true});
  guests_.Wait(now, callee, std::move(done));
  Perform({}, callee);
}

// The guest's side: waits at the host, and opens a tunnel to the own port for each ticket.
void Router::Run(const WaitAt& action) {
  const Callee& host = action.host;
  const std::string address = AddressOf(host);
  const auto ended = [this, host, address](const absl::StatusOr<TunnelTickets>& answer) {
    for (const auto& [ticket, bulk] : answer.value_or(TunnelTickets{}).tickets) {
      absl::Status status = StartSplicer();
      if (status.ok()) {
        status = LeadToOwnPort(
            options_.peers->OpenPipe(
                address,
                {.self = options_.self, .meant_for = host.node, .bulk = bulk, .ticket = ticket}),
            host.node);
      }
      WarnOnce(status);
    }
    RouteActions actions;
    // If the host has answered and still wants this guest, routes_ asks for the next wait.
    routes_.WaitEnded(host, answer.ok() && !answer->needless && !is_stopped_, &actions);
    Perform(actions, host);
  };
  // Waiting lets the host call this daemon, which the configuration may allow only on this machine.
  const absl::StatusOr<HostPort> parsed = ParseHostPort(absl::StripPrefix(address, kByProxy));
  const bool may_wait =
      parsed.ok() && (options_.may_wait_at_other_machines || IsLoopbackHost(parsed->host));
  if (!may_wait) {
    return ended(TunnelTickets{{}, /*needless=*/true});
  }
  options_.peers->AwaitTunnels(
      address, options_.self, host.node,
      [ended, executor = options_.executor](absl::StatusOr<TunnelTickets> answer) {
        executor->Post([ended, answer = std::move(answer)] { ended(answer); });
      });
}

}  // namespace weightmesh
