// The part of Router (router.h) that builds tunnels, which carry a gRPC connection to a daemon that
// cannot be dialed. A daemon can have three roles in a tunnel: it opens the local entrance, it
// relays between two others, or it connects the far end to its own control port.
#include "absl/strings/str_cat.h"
#include "absl/strings/strip.h"
#include "daemon/control/base/address.h"
#include "daemon/runtime/reach/router.h"

namespace weightmesh {

absl::Status Router::StartSplicer() {
  if (is_stopped_) return absl::CancelledError("this daemon is stopping");
  if (splicer_ != nullptr) return absl::OkStatus();
  absl::StatusOr<std::unique_ptr<Splicer>> started =
      Splicer::Start(options_.relay_bytes_per_second);
  if (!started.ok()) return started.status();
  splicer_ = *std::move(started);
  return absl::OkStatus();
}

void Router::WarnOnce(const absl::Status& problem) {
  if (!absl::IsResourceExhausted(problem) || problem.message() == last_problem_) return;
  last_problem_ = std::string(problem.message());
  options_.log(true,
               absl::StrCat("daemons that cannot be dialed are out of reach: ", last_problem_));
}

// --- the entrance ---

std::string Router::AddressOf(const Callee& callee, const Route& route, bool bulk) const {
  if (route.kind == Route::kSeed) return route.via.address;
  if (route.kind == Route::kProxy) return absl::StrCat(kByProxy, route.via.address);
  const auto all = route.dials() ? entrances_.end() : entrances_.find(callee);
  if (all == entrances_.end()) return callee.address;
  const auto found = all->second.find(route);
  if (found == all->second.end() || found->second.calls == nullptr) return callee.address;
  return (bulk ? found->second.bulk : found->second.calls)->address();
}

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
  if (!calls.ok() || !bulk.ok()) return calls.ok() ? bulk.status() : calls.status();
  entrances.calls = *std::move(calls);
  entrances.bulk = *std::move(bulk);
  return absl::OkStatus();
}

// Connections that are open go on until their calls have ended.
void Router::CloseUnusedEntrances(const Callee& callee) {
  const auto all = entrances_.find(callee);
  if (all == entrances_.end()) return;
  std::erase_if(all->second, [this, used = RouteOf(callee)](const auto& one) {
    const auto& [route, entrances] = one;
    if (route == used || entrances.is_in_trial) return false;
    if (entrances.calls != nullptr) options_.peers->Forget(entrances.calls->address());
    return true;
  });
  if (all->second.empty()) entrances_.erase(all);
}

void Router::Enter(const Callee& callee, const Route& route, bool bulk, FileDescriptor connection) {
  Splicer::Tunnel tunnel{{splicer_->PipeOver(std::move(connection))}, options_.self.node_id};
  const absl::Time now = Executor::Now();
  if (route.kind == Route::kGuest) {
    if (routes_.IsGuest(now, callee)) guests_.Park(now, callee, std::move(tunnel), bulk);
    return Perform({}, {});
  }
  // Two daemons must not be each other's relay.
  const Route to_relay = RouteOf(route.via);
  if (to_relay.kind == Route::kRelay) return;
  tunnel.ends[1] = options_.peers->OpenPipe(AddressOf(route.via, to_relay, bulk),
                                            {options_.self, route.via.node, callee, bulk});
  splicer_->Join(std::move(tunnel));
}

// --- pipes that other daemons have dialed ---

void Router::OnPipe(const PipeRequest& request, std::shared_ptr<Pipe> pipe,
                    const PipeHandler::Greet& greet) {
  const Callee caller{request.self.node_id, request.self.control_address};
  absl::Status taken = request.is_tunnel() ? StartSplicer() : absl::OkStatus();
  if (!taken.ok()) return WarnOnce(taken);
  greet(options_.self);
  if (!request.is_tunnel()) {
    if (options_.stream != nullptr) options_.stream->Accept(caller.node, std::move(pipe));
  } else if (request.ticket != 0) {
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

// Only for guests and to guests. Where all daemons dial each other, a network that splits shows as
// what it is, and is not bridged at the cost of a third daemon's link.
void Router::Relay(const PipeRequest& request, std::shared_ptr<Pipe> pipe) {
  const absl::Time now = Executor::Now();
  const Callee caller{request.self.node_id, request.self.control_address};
  const Callee& target = request.target;
  if (options_.relay_bytes_per_second <= 0) return;
  Splicer::Tunnel tunnel{{std::move(pipe)}, caller.node, /*is_relayed=*/true};
  if (routes_.IsGuest(now, target)) {
    guests_.Park(now, target, std::move(tunnel), request.bulk);
    return Perform({}, {});
  }
  const Route* route = routes_.Working(target);
  if (route == nullptr || !route->dials() || !routes_.IsGuest(now, caller)) return;
  tunnel.ends[1] = options_.peers->OpenPipe(AddressOf(target, *route),
                                            {options_.self, target.node, target, request.bulk});
  splicer_->Join(std::move(tunnel));
}

absl::Status Router::LeadToOwnPort(std::shared_ptr<Pipe> pipe, NodeId owner) {
  absl::StatusOr<FileDescriptor> connection = ConnectToOwnPort(options_.listen_address);
  if (!connection.ok()) return connection.status();
  splicer_->Join({{std::move(pipe), splicer_->PipeOver(*std::move(connection))}, owner});
  return absl::OkStatus();
}

// --- waiting ---

void Router::OnAwaitTunnels(const NodeInfo& guest, Done<TunnelTickets> done) {
  const Callee callee{guest.node_id, guest.control_address};
  const absl::Time now = Executor::Now();
  if (is_stopped_ || !routes_.GuestWaits(now, callee)) return done(TunnelTickets{{}, true});
  guests_.Wait(now, callee, std::move(done));
  Perform({}, callee);
}

void Router::Run(const WaitAt& action) {
  const Callee& host = action.host;
  const std::string address = AddressOf(host);
  const auto ended = [this, host, address](const absl::StatusOr<TunnelTickets>& answer) {
    for (const auto& [ticket, bulk] : answer.value_or(TunnelTickets{}).tickets) {
      absl::Status led = StartSplicer();
      if (led.ok()) {
        led = LeadToOwnPort(
            options_.peers->OpenPipe(address, {options_.self, host.node, {}, bulk, ticket}),
            host.node);
      }
      WarnOnce(led);
    }
    RouteActions actions;
    routes_.WaitEnded(host, answer.ok() && !answer->needless && !is_stopped_, &actions);
    Perform(actions, host);
  };
  const absl::StatusOr<HostPort> parsed = ParseHostPort(absl::StripPrefix(address, kByProxy));
  if (!parsed.ok() || !(options_.may_wait_at_other_machines || IsLoopbackHost(parsed->host))) {
    return ended(TunnelTickets{{}, /*needless=*/true});
  }
  options_.peers->AwaitTunnels(
      address, options_.self, host.node,
      [ended, executor = options_.executor](absl::StatusOr<TunnelTickets> answer) {
        executor->Post([ended, answer = std::move(answer)] { ended(answer); });
      });
}

}  // namespace weightmesh
