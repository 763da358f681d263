// Finds a route for this daemon's remote calls to each other daemon (a *callee*), through NATs,
// firewalls and proxies. From best to worst, the routes are:
//
//   kDirect  Dial the callee's own address.
//   kSeed    Dial a configured *seed* address at which it has answered.
//   kProxy   Dial through the HTTP proxy.
//   kGuest   The callee *waits* here with an open call, and dials back a *tunnel* on request.
//   kRelay   A third daemon passes a tunnel on.
//
// When a call fails, a *search* sends test calls (*trials*) over all promising routes at once, and
// takes the first that answers. The failed call is *held* meanwhile, and then repeated. While a
// detour is in use, later searches try the better routes again. Daemons ask each other to wait, and
// offer to relay, by *hints* in their status messages. All I/O is left to the caller, as actions.
//
// A call begins with Use, and ends with Answered or Failed. The caller reports each TryRoute by
// TrialEnded, and calls Tick at next_deadline(). It repeats held calls after RouteChanged, and
// fails them after SearchEnded.
//
// A callee's route `works` if its last call or trial was answered. A lower Route::kind is better,
// and dials() is true for the first three, which need no tunnel.
#include "daemon/core/paths/routes.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

// The direct route gets this head start. It is also the least time between two searches.
constexpr absl::Duration kSearchDelay = absl::Milliseconds(200);
// While a detour works, better routes are tried again after a pause that doubles.
constexpr absl::Duration kDetourPauseMin = absl::Seconds(1);
constexpr absl::Duration kDetourPauseMax = absl::Seconds(60);
// Each relay that is tried costs a tunnel and a TLS handshake. Later searches try others.
constexpr size_t kRelaysPerSearch = 3;
// While all calls are slow, only this many tunnels are tried at once, lest they add to the load.
constexpr size_t kSlowTunnelTrialsMax = 2;
// How often unused routes are looked for. That is coarse enough beside kUnusedRouteKept.
constexpr absl::Duration kRouteSweepInterval = absl::Minutes(1);

}  // namespace

std::string Describe(const Route& route) {
  if (route.kind == Route::kRelay) return absl::StrCat("relay ", route.via.address);
  if (route.kind == Route::kSeed) return absl::StrCat("at ", route.via.address);
  if (route.kind == Route::kProxy) return "by proxy";
  return route.kind == Route::kDirect ? "direct" : "dialed from there";
}

Routes::Entry* Routes::Find(const Callee& callee) {
  const auto found = entries_.find(callee);
  return found == entries_.end() ? nullptr : &found->second;
}

// Returns null if the table is full, or if that callee can have no other route than the direct one.
Routes::Entry* Routes::FindOrAdd(absl::Time now, const Callee& callee) {
  Entry* entry = Find(callee);
  if (entry == nullptr) {
    if (entries_.size() >= kCalleesMax || callee.node == self_) return nullptr;
    // A seed address whose daemon is unknown has a zero node. A tunnel needs a node, so a proxy is
    // the only detour to it.
    if (callee.node.IsZero() && !has_proxy_(callee.address)) return nullptr;
    entry = &entries_[callee];
    // Until then failed calls are held, so that the callee has time to connect as a guest.
    entry->first_contact_deadline = now + kFirstRouteGrace;
    next_sweep_ = std::min(next_sweep_, now + kRouteSweepInterval);
  }
  entry->used_at = now;
  return entry;
}

// --- calls ---

Route Routes::Use(absl::Time now, const Callee& callee) {
  Entry* entry = FindOrAdd(now, callee);
  if (entry == nullptr) return {};  // the direct route
  // If this call is not answered soon, other routes are tried beside it.
  if (!entry->works) ScheduleSearch(now + kSearchDelay, callee, entry);
  return entry->route;
}

void Routes::Answered(const Callee& callee, const Route& route, RouteActions* actions) {
  Entry* entry = Find(callee);
  if (entry != nullptr && entry->route == route) AdoptRoute(callee, entry, route, actions);
}

// No connection came about. Unlike a late answer, that starts a search even under overload.
void Routes::Refused(const Callee& callee) {
  if (Entry* entry = Find(callee)) entry->was_refused = true;
}

// Starts a search at the first failure. Returns whether the call should be held for its result.
bool Routes::Failed(absl::Time now, const Callee& callee, const Route& route,
                    RouteActions* actions) {
  Entry* entry = Find(callee);
  if (entry == nullptr || entry->route != route) return false;  // the route has changed since
  entry->works = false;
  entry->search_backoff = {};
  const bool is_first_failure = !std::exchange(entry->has_failed, true);
  if (is_first_failure) Search(now, callee, entry, actions);
  // A call to a seed is never held, so that a silent proxy does not delay the next one.
  if (callee.node.IsZero()) return false;
  // A daemon that was never reached may be about to connect as a guest.
  const bool may_connect_as_guest = now < entry->first_contact_deadline;
  if (may_connect_as_guest) ScheduleSearch(now + kSearchDelay, callee, entry);
  entry->holds_calls = may_connect_as_guest || !entry->open_trials.empty();
  return entry->holds_calls;
}

void Routes::TrialEnded(absl::Time now, const Callee& callee, const Route& route, bool answered,
                        RouteActions* actions) {
  Entry* entry = Find(callee);
  if (entry == nullptr || entry->open_trials.erase(route) == 0) return;
  if (!route.dials()) open_tunnel_trials_.erase(open_tunnel_trials_.find(callee));
  // The first answer wins. A later one replaces it only with a better route.
  if (answered && (!entry->works || route.kind < entry->route.kind)) {
    AdoptRoute(callee, entry, route, actions);
  }
  if (entry->open_trials.empty()) {
    FinishSearch(now, callee, entry, actions);
  } else if (!entry->works && now < entry->first_contact_deadline) {
    // The open trials may hang until their timeout, and a guest or a relay may turn up meanwhile.
    ScheduleSearch(now + kSearchDelay, callee, entry);
  }
}

// Makes `route` the callee's route, and releases the held calls.
void Routes::AdoptRoute(const Callee& callee, Entry* entry, const Route& route,
                        RouteActions* actions) {
  const bool held_calls = std::exchange(entry->holds_calls, false);
  const bool is_new_route = std::exchange(entry->route, route) != route;
  // RouteChanged makes the caller repeat the held calls, so they need it even for the same route.
  if (is_new_route || held_calls) actions->emplace_back(RouteChanged{callee, route});
  entry->works = true;
  entry->has_failed = false;
  // A callee that was once reached without the proxy is never tried through it.
  if (route.kind < Route::kProxy) entry->needs_no_proxy = true;
  if (route.kind == Route::kDirect) entry->was_refused = false;
  entry->first_contact_deadline = absl::InfinitePast();
  if (route.dials()) entry->guest_until = absl::InfinitePast();  // it need not wait here any more
  if (route.kind == Route::kGuest) {
    reached_as_guests_.insert(callee);
  } else {
    reached_as_guests_.erase(callee);
  }
  WaitIfAsked(callee, entry, actions);
}

// `callee` has answered at a seed address. If that is not its own, as behind a port mapping, it
// becomes a candidate route.
void Routes::AnsweredAtSeed(absl::Time now, const Callee& callee, const std::string& address) {
  Entry* entry = address == callee.address ? nullptr : FindOrAdd(now, callee);
  if (entry != nullptr) entry->seed_address = address;
}

// --- searches ---

// Schedules a search, unless an earlier one is scheduled.
void Routes::ScheduleSearch(absl::Time time, const Callee& callee, Entry* entry) {
  if (time >= entry->search_at) return;
  scheduled_searches_.erase({entry->search_at, callee});
  entry->search_at = time;
  scheduled_searches_.emplace(time, callee);
}

// A few of the relays that this daemon can reach, and others at each call.
std::vector<Route> Routes::ChooseRelays(const Callee& callee) {
  std::vector<Route> relays;
  for (const Callee& relay : relays_known_) {
    const Route* to_relay = Working(relay);
    // A relay must be reachable without another relay.
    if (relay.node == callee.node || to_relay == nullptr || to_relay->kind == Route::kRelay)
      continue;
    relays.push_back({Route::kRelay, relay});
  }
  // Each pair of daemons begins with other relays, which spreads their load.
  const uint64_t salt = Hash64({self_.low, callee.node.low, ++searches_begun_});
  std::ranges::sort(relays, {}, [salt](const Route& route) {
    return Hash64({salt, route.via.node.high, route.via.node.low});
  });
  if (relays.size() > kRelaysPerSearch) relays.resize(kRelaysPerSearch);
  return relays;
}

// The routes that a search should try. If a route works, only better ones qualify. In a mesh where
// all daemons dial each other there is no guest and no relay, and so no candidate.
std::vector<Route> Routes::Candidates(absl::Time now, const Callee& callee, const Entry& entry) {
  // Under overload a late answer is no reason for a detour. Only a refused connection is.
  if (calls_are_slow_ && !entry.was_refused && entry.route.kind == Route::kDirect) return {};
  const std::vector<Route> relays = ChooseRelays(callee);
  std::vector<Route> routes = {Route{Route::kDirect}};
  if (!entry.seed_address.empty())
    routes.push_back({Route::kSeed, {.node = {}, .address = entry.seed_address}});
  for (const std::string& address : {callee.address, entry.seed_address}) {
    if (entry.needs_no_proxy || address.empty() || !has_proxy_(address)) continue;
    routes.push_back({Route::kProxy, {.node = {}, .address = address}});
  }
  if (now < entry.guest_until) routes.push_back({Route::kGuest});
  if (!callee.node.IsZero()) routes.append_range(relays);
  if (entry.works) {
    std::erase_if(routes, [&](const Route& route) { return route.kind >= entry.route.kind; });
  } else if (routes.size() == 1 && entry.route.kind == Route::kDirect) {
    routes.clear();  // the calls themselves try that route
  }
  return routes;
}

// Whether one more tunnel may be tried. Each costs up to three daemons a handshake, so under
// overload more of them would only delay each other.
bool Routes::HasRoomForTunnel(const Callee& callee) const {
  // Normally there is room for the trials of one search: its relays, and kGuest.
  if (!calls_are_slow_) return open_tunnel_trials_.count(callee) < kRelaysPerSearch + 1;
  return !open_tunnel_trials_.contains(callee) && open_tunnel_trials_.size() < kSlowTunnelTrialsMax;
}

void Routes::Search(absl::Time now, const Callee& callee, Entry* entry, RouteActions* actions) {
  for (const Route& route : Candidates(now, callee, *entry)) {
    const bool is_tunnel = !route.dials();
    if (entry->open_trials.contains(route) || (is_tunnel && !HasRoomForTunnel(callee))) continue;
    entry->open_trials.insert(route);
    if (is_tunnel) open_tunnel_trials_.insert(callee);
    // Under overload a trial through a tunnel gets the full timeout of a call.
    actions->emplace_back(
        TryRoute{.callee = callee, .route = route, .is_patient = is_tunnel && calls_are_slow_});
  }
}

// All trials have ended. If a detour works, a later search looks for a better route. A new callee
// that was not reached is tried again soon. Otherwise the held calls fail.
void Routes::FinishSearch(absl::Time now, const Callee& callee, Entry* entry,
                          RouteActions* actions) {
  if (entry->works) {
    if (entry->route.kind == Route::kDirect) return;
    entry->search_backoff = std::clamp(2 * entry->search_backoff, kDetourPauseMin, kDetourPauseMax);
    ScheduleSearch(now + entry->search_backoff, callee, entry);
  } else if (now < entry->first_contact_deadline) {
    ScheduleSearch(now + kSearchDelay, callee, entry);
  } else if (std::exchange(entry->holds_calls, false)) {
    actions->emplace_back(SearchEnded{callee});
  }
}

// --- hints ---

// Asks the callee to wait here if this daemon cannot dial it. Offers to relay only if some daemon
// is reached as a guest, because otherwise nobody needs a relay.
RouteHints Routes::HintsFor(const Callee& callee) const {
  const Route* route = Working(callee);
  return {.asks_to_wait = route == nullptr || !route->dials(),
          .relays = may_relay_ && !reached_as_guests_.empty()};
}

void Routes::Hinted(absl::Time now, const Callee& from, RouteHints hints, RouteActions* actions) {
  Entry* entry = FindOrAdd(now, from);
  if (entry == nullptr) return;
  if (hints.relays) {
    relays_known_.insert(from);
  } else {
    relays_known_.erase(from);
  }
  entry->asks_to_wait = hints.asks_to_wait;
  WaitIfAsked(from, entry, actions);
}

// --- guests and hosts ---

// Becomes the guest of `host`, if that has asked for it and can be dialed.
void Routes::WaitIfAsked(const Callee& host, Entry* entry, RouteActions* actions) {
  const bool can_dial = entry->works && entry->route.dials();
  if (!entry->asks_to_wait || !can_dial || waiting_at_.contains(host)) return;
  waiting_at_.insert(host);
  actions->emplace_back(WaitAt{host});
}

// This daemon's waiting call at `host` has ended. `again`: the host has answered, and still wants
// it.
void Routes::WaitEnded(const Callee& host, bool again, RouteActions* actions) {
  Entry* entry = Find(host);
  if (entry != nullptr && again) {
    actions->emplace_back(WaitAt{host});
    return;
  }
  waiting_at_.erase(host);
  if (entry != nullptr) entry->asks_to_wait = false;
}

// `guest` has opened its waiting call here. Returns false if that is needless because it can be
// dialed, or if the table is full.
bool Routes::GuestWaits(absl::Time now, const Callee& guest) {
  Entry* entry = FindOrAdd(now, guest);
  if (entry == nullptr || (entry->works && entry->route.dials())) return false;
  const bool is_new = now >= entry->guest_until;
  entry->guest_until = absl::InfiniteFuture();  // until GuestStopped
  if (is_new || !entry->works) {
    // If calls to it have failed, the new route is tried at once. Otherwise the direct one gets its
    // head start.
    ScheduleSearch(entry->has_failed ? now : now + kSearchDelay, guest, entry);
  }
  return true;
}

// The guest's call has ended. It counts as waiting a little longer, until it makes the next one.
void Routes::GuestStopped(absl::Time now, const Callee& guest) {
  Entry* entry = Find(guest);
  if (entry != nullptr) entry->guest_until = std::min(entry->guest_until, now + kGuestGrace);
}

// --- questions ---

const Route* Routes::Working(const Callee& callee) const {
  const auto found = entries_.find(callee);
  return found != entries_.end() && found->second.works ? &found->second.route : nullptr;
}

Route Routes::RouteOf(const Callee& callee) const {
  const auto found = entries_.find(callee);
  return found == entries_.end() ? Route{} : found->second.route;
}

bool Routes::IsGuest(absl::Time now, const Callee& callee) const {
  const auto found = entries_.find(callee);
  return found != entries_.end() && now < found->second.guest_until;
}

// The known daemons with this address that answer.
std::vector<Callee> Routes::At(const std::string& address) const {
  std::vector<Callee> there;
  for (const auto& [callee, entry] : entries_) {
    if (entry.works && !callee.node.IsZero() && callee.address == address) there.push_back(callee);
  }
  return there;
}

// --- forgetting, and timers ---

// The node is dead or has left. Where its route is a tunnel, calls take the direct route until a
// search finds another. Returns those callees.
std::vector<Callee> Routes::DropTunnels(NodeId node) {
  std::vector<Callee> dropped;
  for (auto at = entries_.lower_bound({node, ""}); at != entries_.end(); ++at) {
    auto& [callee, entry] = *at;
    if (callee.node != node) break;
    if (entry.route.dials()) continue;
    entry.route = {};
    entry.works = false;
    entry.was_refused = true;  // so that a search may follow even under overload
    reached_as_guests_.erase(callee);
    dropped.push_back(callee);
  }
  return dropped;
}

void Routes::Forget(const Callee& callee, RouteActions* actions) {
  const Entry* entry = Find(callee);
  if (entry == nullptr) return;
  actions->emplace_back(CalleeForgotten{callee});
  scheduled_searches_.erase({entry->search_at, callee});
  relays_known_.erase(callee);
  open_tunnel_trials_.erase(callee);
  reached_as_guests_.erase(callee);
  entries_.erase(callee);
}

void Routes::Tick(absl::Time now, RouteActions* actions) {
  while (!scheduled_searches_.empty() && scheduled_searches_.begin()->first <= now) {
    const Callee callee = scheduled_searches_.extract(scheduled_searches_.begin()).value().second;
    Entry* entry = Find(callee);
    entry->search_at = absl::InfiniteFuture();
    Search(now, callee, entry, actions);
    if (entry->open_trials.empty()) FinishSearch(now, callee, entry, actions);
  }
  if (now < next_sweep_) return;
  std::vector<Callee> unused;
  for (const auto& [callee, entry] : entries_) {
    if (now - entry.used_at >= kUnusedRouteKept) unused.push_back(callee);
  }
  for (const Callee& callee : unused) Forget(callee, actions);
  next_sweep_ = entries_.empty() ? absl::InfiniteFuture() : now + kRouteSweepInterval;
}

absl::Time Routes::next_deadline() const {
  return scheduled_searches_.empty() ? next_sweep_
                                     : std::min(next_sweep_, scheduled_searches_.begin()->first);
}

}  // namespace weightmesh
