// Router: gets this daemon's gRPC calls to other daemons through NATs, firewalls and proxies.
// Routes (core/paths/routes.h) decides which *route* to take to each *callee*, and this class does
// the I/O. If a call does not arrive, it is *held* while other routes are tried, and is then
// repeated. Used on the event loop's thread.
//
// A daemon that cannot be dialed keeps a long-polling call open at others, as their *guest*. It is
// reached through a *tunnel*, which it dials back on request, perhaps by way of a *relay*. A tunnel
// carries the bytes of a whole gRPC connection, which enters it at a local socket, its *entrance*.
// So TLS runs from end to end, and a relay can neither read nor forge what it passes on.
//
// A call goes through Begin, MakeAttempt and AttemptEnded. After each change routes_ returns
// *actions*, such as to test a route with a ping (a *trial*), and Perform carries those out. A
// Callee is a daemon's id together with its address. A *pipe* is a bidirectional gRPC stream.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/control/peer/peer_client.h"
#include "daemon/core/paths/routes.h"
#include "daemon/runtime/loop/executor.h"
#include "daemon/runtime/loop/timer.h"
#include "daemon/runtime/reach/guests.h"
#include "daemon/runtime/reach/splicer.h"
#include "daemon/runtime/reach/tunnel_sockets.h"
#include "daemon/transport/stream/stream_transport.h"

namespace weightmesh {

// All pointers must outlive the router.
struct RouterOptions {
  NodeInfo self;
  std::string listen_address;
  Executor* executor = nullptr;
  PeerClient* peers = nullptr;        // makes the gRPC calls
  StreamTransport* stream = nullptr;  // the transport for weights over gRPC; may be null
  double relay_bytes_per_second = 0;  // 0: this daemon relays nothing
  // Whether this daemon may be a guest at other machines. That lets them call it, so it is false
  // for a daemon that is meant to be reached only from its own machine.
  bool may_wait_at_other_machines = false;
  Proxy proxy;  // the HTTP proxy that `peers` uses
  std::function<void(bool is_warning, std::string text)> log;
};

class Router {
 public:
  template <typename T>
  using Done = std::function<void(absl::StatusOr<T>)>;
  // Makes one attempt of a call, with PeerClient, at `address`.
  template <typename T>
  using Attempt = std::function<void(const std::string& address, absl::Duration timeout, Done<T>)>;

  // ResourceExhausted when descriptors run out.
  static absl::StatusOr<std::unique_ptr<Router>> Create(RouterOptions options);

  // Set while the mesh is overloaded. A late answer is then no reason to try other routes.
  void set_calls_are_slow(bool are_slow) {
    calls_are_slow_ = are_slow;
    routes_.set_calls_are_slow(are_slow);
  }

  // Makes a call to `callee`, whose node is zero if only its address is known. If the route changes
  // meanwhile, the call is made again, so it may arrive twice. Calls `done` once, later, on the
  // event loop's thread. `attempt` must report NotFound if another daemon has answered.
  template <typename T>
  void Call(const Callee& callee, absl::Duration timeout, Attempt<T> attempt, Done<T> done);

  // For questions that any daemon at `address` may answer. Behind different NATs, several may have
  // that address, and are asked in turn until one answers. `done` as for Call.
  template <typename T>
  void Ask(const std::string& address, absl::Duration timeout, Attempt<T> attempt, Done<T> done);

  // Daemons tell each other in their status messages whether they want a guest, and can relay.
  RouteHints HintsFor(const Callee& callee) const { return routes_.HintsFor(callee); }
  // A status message has come from `sender`. `seed_address`: the configured address at which it has
  // answered, or empty.
  void Synced(const NodeInfo& sender, RouteHints hints, const std::string& seed_address);
  Route RouteOf(const Callee& callee) const { return routes_.RouteOf(callee); }
  // The address for PeerClient that leads to `callee` now.
  std::string AddressOf(const Callee& callee) const { return AddressOf(callee, RouteOf(callee)); }
  void Forget(const Callee& callee);  // frees its route and its tunnels
  // The node is dead or has left: closes the entrances of its tunnels.
  void DropTunnels(NodeId node);

  // Another daemon has opened a pipe, for weights or a tunnel. `greet` accepts it.
  void OnPipe(const PipeRequest& request, std::shared_ptr<Pipe> pipe,
              const PipeHandler::Greet& greet);
  // A guest polls here. `done` later gets a *ticket* for each tunnel that it should dial.
  void OnAwaitTunnels(const NodeInfo& guest, Done<TunnelTickets> done);

  // Ends all tunnels and the waits of guests. Calls go on over direct routes.
  void Stop();

 private:
  // These two erase the type of a call's result. An attempt Reports its status, together with a
  // function that Delivers its result, or a changed status, to the caller.
  using Deliver = std::function<void(const absl::Status&)>;
  using Report = std::function<void(absl::Status, Deliver)>;
  struct OpenCall {
    Callee callee;
    absl::Time deadline;
    std::function<void(const std::string& address, absl::Duration timeout, Report)> attempt;
    Route route = {};  // of the newest attempt
    int attempts = 0;
    std::function<void()> held = nullptr;  // delivers the failure, unless a route is found
  };
  // The entrances of one tunnelled route. Weights (`bulk`) have their own, so that calls never wait
  // behind them.
  struct Entrances {
    std::unique_ptr<Entrance> calls;
    std::unique_ptr<Entrance> bulk;
    bool is_in_trial = false;  // the route is being tested, so they must stay open
  };

  explicit Router(RouterOptions options);

  // router.cc: calls and routes.
  void Begin(OpenCall call);
  void MakeAttempt(uint64_t id);  // over the route that is current now
  void AttemptEnded(uint64_t id, int attempt, const Route& route, const absl::Status& status,
                    const Deliver& deliver);
  std::vector<uint64_t> CallsTo(const Callee& callee) const;
  void FailIfHeld(uint64_t id);  // ends a held call with its failure
  // Executes `actions`, ends the wait of `callee` here if that is needless, and sets the timer.
  void Perform(const RouteActions& actions, const Callee& callee);
  void SetTimer();  // to the earliest deadline of the routes, guests, channels and held calls
  void Run(const TryRoute& action);      // makes a trial
  void Run(const RouteChanged& action);  // repeats the calls over the new route
  void Run(const SearchEnded& action);   // no route was found, so the held calls fail
  void Run(const CalleeForgotten& action);
  void TrialEnded(const TryRoute& trial, const absl::Status& result);
  void CloseDetour(const Callee& callee);  // frees what an indirect route has needed
  void OnTimer();
  template <typename T>
  void AskNext(std::vector<std::string> addresses, absl::Duration timeout, Attempt<T> attempt,
               Done<T> done);

  // router_tunnels.cc: tunnels.
  std::string AddressOf(const Callee& callee, const Route& route, bool bulk = false) const;
  absl::Status OpenEntrances(const Callee& callee, const Route& route);
  void CloseUnusedEntrances(const Callee& callee);
  // The three roles in a tunnel: its start at an entrance, its middle, and its end at this daemon's
  // own gRPC port. The tunnel counts against the limit of the daemon `owner`.
  void Enter(const Callee& callee, const Route& route, bool bulk, FileDescriptor connection);
  void Relay(const PipeRequest& request, std::shared_ptr<Pipe> pipe);
  absl::Status LeadToOwnPort(std::shared_ptr<Pipe> pipe, NodeId owner);
  void Run(const WaitAt& action);  // polls at another daemon as its guest
  absl::Status StartSplicer();
  void WarnOnce(const absl::Status& problem);

  const RouterOptions options_;
  Routes routes_;
  std::unique_ptr<Timer> timer_;
  std::map<uint64_t, OpenCall> calls_;
  std::map<uint64_t, absl::Time> held_;  // the deadlines of held calls
  uint64_t last_call_ = 0;
  // When the gRPC channels without a connection are next closed.
  absl::Time next_channel_sweep_ = Executor::Now();
  std::unique_ptr<Splicer> splicer_;  // copies the bytes of tunnels; null until the first
  Guests guests_;                     // their open polls, and the tunnels that wait for them
  std::map<Callee, std::map<Route, Entrances>> entrances_;
  std::map<Callee, Route> detours_;  // the routes that are not direct, as last announced
  std::map<Callee, std::string> proxy_problems_;  // as last logged
  std::string last_problem_;                      // of WarnOnce
  bool calls_are_slow_ = false;
  bool is_stopped_ = false;
};

template <typename T>
void Router::Call(const Callee& callee, absl::Duration timeout, Attempt<T> attempt, Done<T> done) {
  const auto make = [attempt = std::move(attempt), done = std::move(done)](
                        const std::string& address, absl::Duration left, Report report) {
    attempt(address, left, [done, report = std::move(report)](absl::StatusOr<T> result) {
      const auto kept = std::make_shared<absl::StatusOr<T>>(std::move(result));
      report(kept->status(), [done, kept](const absl::Status& status) {
        done(status.ok() ? std::move(*kept) : absl::StatusOr<T>(status));
      });
    });
  };
  Begin(OpenCall{callee, Executor::Now() + timeout, make});
}

template <typename T>
void Router::Ask(const std::string& address, absl::Duration timeout, Attempt<T> attempt,
                 Done<T> done) {
  std::vector<std::string> addresses;
  for (const Callee& callee : routes_.At(address)) addresses.push_back(AddressOf(callee));
  if (addresses.empty()) addresses.push_back(address);
  AskNext<T>(std::move(addresses), timeout, std::move(attempt), std::move(done));
}

template <typename T>
void Router::AskNext(std::vector<std::string> addresses, absl::Duration timeout, Attempt<T> attempt,
                     Done<T> done) {
  const std::string next = std::move(addresses.back());
  addresses.pop_back();
  attempt(next, timeout, [=, this, executor = options_.executor](absl::StatusOr<T> result) {
    executor->Post([=, this, result = std::move(result)] {
      if (result.ok() || addresses.empty()) return done(result);
      AskNext<T>(addresses, timeout, attempt, done);
    });
  });
}

}  // namespace weightmesh
