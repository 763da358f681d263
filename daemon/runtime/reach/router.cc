// Gets this daemon's gRPC calls to other daemons (*callees*) through NATs, firewalls and proxies.
// routes_ is a pure state machine that chooses each callee's *route*, and returns *actions*.
// Perform carries those out, with one Run for each kind.
//
// A call has one or more *attempts*. If one does not arrive, the call is *held* while *trials*
// (test calls) try other routes. It is repeated over the one that works, or fails when the search
// has ended. A route other than the direct one is a *detour*.
//
// router_tunnels.cc builds the *tunnels* to daemons that cannot be dialed. A call enters one at a
// local socket, its *entrance*, and such a daemon waits here as a *guest*.
//
// A call goes through Begin, MakeAttempt and AttemptEnded, and is in calls_ meanwhile. While it is
// held, its `held` is the function that delivers its failure, and held_ has its deadline. A
// callee's node is zero for a *seed*, a configured address whose daemon is not known yet.
// Route::dials() is true for the routes without a tunnel. entrances_ has the entrances by callee
// and route, and detours_ each callee's detour as it was last announced. options_.peers is the gRPC
// client, and options_.stream the transport that sends weights over gRPC. Everything runs on the
// event loop's thread, to which gRPC's callbacks post.
#include "daemon/runtime/reach/router.h"

#include <algorithm>
#include <variant>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_replace.h"
#include "daemon/control/channel/connection_failure.h"
#include "daemon/core/mesh/membership.h"

namespace weightmesh {
namespace {

// Bounds how often one call is repeated while routes keep changing.
constexpr int kAttemptsPerCallMax = 4;
// How often the gRPC channels that have no connection are looked for and closed.
constexpr absl::Duration kChannelSweepInterval = absl::Milliseconds(500);
// How long such a channel outlives its last call. The first is longer than the pause between two
// calls to a configured address. The second holds under overload, when a slow handshake may still
// succeed.
constexpr absl::Duration kFailedChannelKept = absl::Milliseconds(1250);
constexpr absl::Duration kSlowChannelKept = absl::Minutes(1);

// Whether a call with this result has not got to its daemon. NotFound means that another one has
// answered.
bool HasNotArrived(const absl::Status& status) {
  return absl::IsUnavailable(status) || absl::IsDeadlineExceeded(status) ||
         absl::IsNotFound(status) || absl::IsCancelled(status);
}

}  // namespace

absl::StatusOr<std::unique_ptr<Router>> Router::Create(RouterOptions options) {
  std::unique_ptr<Router> router(new Router(std::move(options)));
  auto timer = Timer::Create(router->options_.executor, [self = router.get()] { self->OnTimer(); });
  if (!timer.ok()) return timer.status();
  router->timer_ = *std::move(timer);
  return router;
}

Router::Router(RouterOptions options)
    : options_(std::move(options)),
      routes_(options_.self.node_id, options_.relay_bytes_per_second > 0,
              [this](const std::string& address) { return options_.proxy.Serves(address); }),
      guests_([this](const Callee& guest) { routes_.GuestStopped(Executor::Now(), guest); }) {}

// Ends all tunnels and the waits of guests. Calls go on over direct routes.
void Router::Stop() {
  is_stopped_ = true;
  guests_.Clear();
  entrances_.clear();
  splicer_.reset();
}

// --- calls ---

void Router::Begin(OpenCall call) {
  const uint64_t id = ++last_call_;
  calls_.emplace(id, std::move(call));
  MakeAttempt(id);
  SetTimer();
}

// Sends the call over its callee's present route. A held call is no longer held then.
void Router::MakeAttempt(uint64_t id) {
  OpenCall& call = calls_.at(id);
  const absl::Time now = Executor::Now();
  call.route = routes_.Use(now, call.callee);
  call.held = nullptr;
  held_.erase(id);
  const std::string address = AddressOf(call.callee, call.route);
  // The address of a tunnel's entrance means nothing to the user, so errors name the callee
  // instead.
  const std::string shown =
      call.route.kind == Route::kDirect
          ? ""
          : absl::StrCat(call.callee.address, " (", Describe(call.route), ")");
  ++call.attempts;
  call.attempt(address, call.deadline - now,
               [=, this, executor = options_.executor, attempt = call.attempts, route = call.route](
                   absl::Status status, Deliver deliver) {
                 if (!status.ok() && !shown.empty()) {
                   status = absl::Status(status.code(),
                                         absl::StrReplaceAll(status.message(), {{address, shown}}));
                 }
                 executor->Post([=, this, deliver = std::move(deliver)] {
                   AttemptEnded(id, attempt, route, status, deliver);
                 });
               });
}

// The first attempt that gets an answer ends the call. A failure counts only if it is that of the
// newest attempt, and the call is then held if another route may be found.
void Router::AttemptEnded(uint64_t id, int attempt, const Route& route, const absl::Status& status,
                          const Deliver& deliver) {
  const auto found = calls_.find(id);
  if (found == calls_.end()) return;
  OpenCall& call = found->second;
  const Callee callee = call.callee;
  const absl::Time now = Executor::Now();
  RouteActions actions;
  if (HasNotArrived(status)) {
    if (attempt != call.attempts) return;
    // Unlike a timeout, such a failure cannot be put down to overload.
    if (!absl::IsDeadlineExceeded(status)) routes_.Refused(callee);
    const bool may_hold = routes_.Failed(now, callee, route, &actions);
    if (may_hold && now < call.deadline && call.attempts < kAttemptsPerCallMax) {
      call.held = [deliver, status] { deliver(status); };
      held_[id] = call.deadline;
      return Perform(actions, callee);
    }
  } else if (status.ok()) {
    routes_.Answered(callee, route, &actions);
  }
  calls_.erase(found);
  held_.erase(id);
  Perform(actions, callee);
  deliver(status);
}

std::vector<uint64_t> Router::CallsTo(const Callee& callee) const {
  std::vector<uint64_t> ids;
  for (const auto& [id, call] : calls_) {
    if (call.callee == callee) ids.push_back(id);
  }
  return ids;
}

// Ends a held call with its failure. The caller may begin other calls when it hears of that, so it
// is told in a task of its own.
void Router::FailIfHeld(uint64_t id) {
  if (held_.erase(id) > 0) options_.executor->Post(std::move(calls_.extract(id).mapped().held));
}

// --- routes ---

// A status message has come from `sender`. Its *hints* say whether it wants this daemon as a guest,
// and whether it can relay. `seed_address` is the seed at which it has answered, or empty.
void Router::Synced(const NodeInfo& sender, RouteHints hints, const std::string& seed_address) {
  const Callee callee{sender.node_id, sender.control_address};
  if (!seed_address.empty()) routes_.AnsweredAtSeed(Executor::Now(), callee, seed_address);
  RouteActions actions;
  routes_.Hinted(Executor::Now(), callee, hints, &actions);
  Perform(actions, callee);
}

void Router::Forget(const Callee& callee) {
  RouteActions actions;
  routes_.Forget(callee, &actions);
  Perform(actions, callee);
}

// The node is dead or has left, so its tunnels are closed.
void Router::DropTunnels(NodeId node) {
  for (const Callee& callee : routes_.DropTunnels(node)) CloseDetour(callee);
}

// Carries out `actions`, ends the wait of `callee` here if that is needless, and sets the timer.
void Router::Perform(const RouteActions& actions, const Callee& callee) {
  for (const RouteAction& action : actions) {
    std::visit([this](const auto& one) { Run(one); }, action);
  }
  // A daemon that can be dialed need not wait here as a guest.
  const Route* route = routes_.Working(callee);
  if (route != nullptr && route->dials()) guests_.Dismiss(callee);
  SetTimer();
}

void Router::SetTimer() {
  absl::Time next =
      std::min({routes_.next_deadline(), guests_.next_deadline(), next_channel_sweep_});
  for (const auto& [id, deadline] : held_) next = std::min(next, deadline);
  timer_->Set(next);
}

// Makes a trial: a ping over the route, which must be answered by the right daemon.
void Router::Run(const TryRoute& action) {
  const auto ended = [this, action, executor = options_.executor](const absl::Status& result) {
    executor->Post([this, action, result] { TrialEnded(action, result); });
  };
  if (const absl::Status opened = OpenEntrances(action.callee, action.route); !opened.ok()) {
    WarnOnce(opened);
    return ended(opened);
  }
  // Under overload a trial is *patient*, and gets the longest timeout of any call.
  const absl::Duration timeout = action.is_patient ? RoundTrip::kTimeoutMax : kFirstCallTimeout;
  options_.peers->Probe(AddressOf(action.callee, action.route), options_.self, timeout,
                        [ended, node = action.callee.node](const absl::StatusOr<NodeInfo>& answer) {
                          const bool is_another =
                              answer.ok() && !node.IsZero() && answer->node_id != node;
                          ended(is_another ? absl::NotFoundError("") : answer.status());
                        });
}

void Router::TrialEnded(const TryRoute& trial, const absl::Status& result) {
  const auto& [callee, route, is_patient] = trial;
  const bool answered = result.ok();
  // If a configured address cannot be reached even by the proxy, the user should learn why.
  if (!answered && route.kind == Route::kProxy && callee.node.IsZero()) {
    const std::string why = WhyNotConnected(result.message());
    if (std::exchange(proxy_problems_[callee], why) != why) {
      options_.log(/*is_warning=*/false,
                   absl::StrCat("the proxy ", options_.proxy.address, " does not lead to ",
                                callee.address, ": ", why));
    }
  }
  RouteActions actions;
  routes_.TrialEnded(Executor::Now(), callee, route, answered, &actions);
  // CloseUnusedEntrances spares an entrance only while it is in use or in a trial.
  if (!route.dials() && entrances_.contains(callee)) entrances_[callee][route].is_in_trial = false;
  // A channel to a dead address would dial again every second. Close it, if this callee is reached
  // by a detour, and no other one is at that address.
  const bool is_dead_end = !answered && route.kind == Route::kDirect &&
                           routes_.At(callee.address) == std::vector<Callee>{callee} &&
                           RouteOf(callee).kind != Route::kDirect;
  if (is_dead_end) options_.peers->Forget(callee.address);
  Perform(actions, callee);
  CloseUnusedEntrances(callee);
}

// Repeats the calls that wait for a route or took the old one. Then tells the transport for
// weights, and the log, about the new one.
void Router::Run(const RouteChanged& action) {
  const auto& [callee, route] = action;
  for (const uint64_t id : CallsTo(callee)) {
    const OpenCall& call = calls_.at(id);
    const bool is_stranded = call.held != nullptr || call.route != route;
    if (is_stranded && call.attempts < kAttemptsPerCallMax) MakeAttempt(id);
  }
  if (callee.node.IsZero()) return;  // a seed
  const auto known = detours_.find(callee);
  // The route may be the same as before, if only held calls had to be released.
  if (route == (known == detours_.end() ? Route{} : known->second)) return;
  const bool is_direct = route.kind == Route::kDirect;
  if (is_direct) {
    detours_.erase(known);
  } else {
    detours_[callee] = route;
  }
  if (options_.stream != nullptr) {
    options_.stream->SetDetour(
        callee.node, callee.address,
        // Weights take a separate (`bulk`) tunnel, so that calls never wait behind them.
        {is_direct ? "" : AddressOf(callee, route, /*bulk=*/true), Describe(route)});
  }
  options_.log(
      /*is_warning=*/false,
      absl::StrCat("node ", callee.node.ToString(), is_direct ? " answers" : " does not answer",
                   " at ", callee.address, "; the route to it is now: ", Describe(route)));
}

// No route was found, so the held calls fail.
void Router::Run(const SearchEnded& action) {
  for (const uint64_t id : CallsTo(action.callee)) FailIfHeld(id);
}

void Router::Run(const CalleeForgotten& action) {
  const Callee& callee = action.callee;
  Run(SearchEnded{callee});
  proxy_problems_.erase(callee);
  guests_.Dismiss(callee);
  if (entrances_.contains(callee)) {  // no trial keeps an entrance open any longer
    for (auto& [route, entrances] : entrances_[callee]) entrances.is_in_trial = false;
  }
  CloseDetour(callee);
}

// Frees what a route that is no longer in use has needed.
void Router::CloseDetour(const Callee& callee) {
  CloseUnusedEntrances(callee);
  if (detours_.erase(callee) > 0 && options_.stream != nullptr) {
    options_.stream->SetDetour(callee.node, callee.address, {});
  }
}

void Router::OnTimer() {
  const absl::Time now = Executor::Now();
  for (const auto& [id, deadline] : std::map(held_)) {  // a copy, because FailIfHeld changes held_
    if (now >= deadline) FailIfHeld(id);
  }
  if (now >= next_channel_sweep_) {
    next_channel_sweep_ = now + kChannelSweepInterval;
    options_.peers->CloseFailedChannels(now,
                                        calls_are_slow_ ? kSlowChannelKept : kFailedChannelKept);
  }
  guests_.Tick(now);
  RouteActions actions;
  routes_.Tick(now, &actions);
  Perform(actions, {});
}

}  // namespace weightmesh
