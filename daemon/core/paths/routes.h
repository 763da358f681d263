// Routes: finds a way for this daemon's remote calls to reach each other daemon, through NATs,
// firewalls and proxies. The caller reports calls and their outcomes, and carries out the
// RouteActions that come back. It has no clock or I/O.
//
// From best to worst, a daemon reaches another one:
//
// 1. by dialing its address, or a configured *seed* address at which it has answered;
// 2. through its own HTTP proxy;
// 3. as its *host*. It asks the other daemon to *wait* at it as a *guest*: to keep a call open, and
//    on request to dial back a *tunnel*, a stream that carries a whole connection;
// 4. through a tunnel that a third daemon relays, if neither can dial the other.
//
// A *search* sends test calls (*probes*, or *trials*) over the possible routes. That is done for
// each pair of daemons, so nobody has to know what stands between them.
//
// A call begins with Use, and ends with Answered or Failed. If Failed starts a search, TryRoute
// actions come out, and the caller reports each by TrialEnded. The failed call is *held* meanwhile.
// It is repeated after RouteChanged, or fails after SearchEnded. Methods append their actions to
// `actions`.
#pragma once

#include <compare>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <set>
#include <string>
#include <utility>
#include <variant>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/sync_message.h"

namespace weightmesh {

// A daemon at an address. Both identify it: machines behind different routers may have the same
// private address, and a copied state directory gives two machines the same node_id.
struct Callee {
  NodeId node;
  std::string address;

  friend auto operator<=>(const Callee&, const Callee&) = default;
};

struct Route {
  // The best first. kSeed: the daemon has answered at a seed address that is not its own, as behind
  // a port mapping that it does not know of.
  enum Kind { kDirect, kSeed, kProxy, kGuest, kRelay };
  Kind kind = kDirect;
  Callee via = {};  // kSeed, kProxy: the address that is dialed; kRelay: the relay

  // Whether this daemon opens the connections, with no tunnel.
  bool dials() const { return kind <= kProxy; }

  friend auto operator<=>(const Route&, const Route&) = default;
};

// For people: "direct", "at 203.0.113.5:40001", "by proxy", "dialed from there",
// "relay 10.0.0.1:7473".
std::string Describe(const Route& route);

// Probe `callee` over `route`, and report the result by TrialEnded.
struct TryRoute {
  Callee callee;
  Route route;
  bool is_patient = false;  // the answer may take as long as any call
};
// Calls take another route from now on. Open calls should be repeated over it.
struct RouteChanged {
  Callee callee;
  Route route;
};
// No route to `callee` is in sight. Calls that were held for one should fail now.
struct SearchEnded {
  Callee callee;
};
// Wait at `host`, and report the end of that by WaitEnded.
struct WaitAt {
  Callee host;
};
// `callee` is no longer known.
struct CalleeForgotten {
  Callee callee;
};
using RouteAction = std::variant<TryRoute, RouteChanged, SearchEnded, WaitAt, CalleeForgotten>;
using RouteActions = std::vector<RouteAction>;

// Calls to a daemon that was never reached are held this long, so that it can connect as a guest.
constexpr absl::Duration kFirstRouteGrace = absl::Seconds(1);
// A guest still counts as waiting for this long after its call has ended, until it makes the next.
constexpr absl::Duration kGuestGrace = absl::Seconds(3);
// These two bound the table of routes.
constexpr absl::Duration kUnusedRouteKept = absl::Minutes(10);
constexpr size_t kCalleesMax = 16384;

class Routes {
 public:
  // `relays`: whether this daemon relays for others. `has_proxy`: whether a proxy may be asked for
  // an address.
  using HasProxy = std::function<bool(const std::string& address)>;
  Routes(
      NodeId self, bool relays, HasProxy has_proxy = [](const std::string&) { return false; })
      : self_(self), may_relay_(relays), has_proxy_(std::move(has_proxy)) {}

  // --- calls ---

  // The route for a call that begins now. For a call to a seed address, callee.node is zero.
  Route Use(absl::Time now, const Callee& callee);
  // A call over `route` was answered, so that route works.
  void Answered(const Callee& callee, const Route& route, RouteActions* actions);
  // Set while the mesh is overloaded. A late answer then starts no search, because each detour
  // costs further handshakes. Only a refused connection does, and few tunnels are tried at a time.
  void set_calls_are_slow(bool are_slow) { calls_are_slow_ = are_slow; }
  // No connection to `callee` came about. Call Failed after it.
  void Refused(const Callee& callee);
  // A call has not reached the daemon. Returns true if the caller should hold the call back, until
  // RouteChanged or SearchEnded.
  bool Failed(absl::Time now, const Callee& callee, const Route& route, RouteActions* actions);
  // Reports the result of a TryRoute.
  void TrialEnded(absl::Time now, const Callee& callee, const Route& route, bool answered,
                  RouteActions* actions);

  // `callee` has answered a call to a seed at `address`.
  void AnsweredAtSeed(absl::Time now, const Callee& callee, const std::string& address);

  // --- hints ---
  // Daemons tell each other in their status messages whether they want the other to wait as a
  // guest, and whether they can relay.

  RouteHints HintsFor(const Callee& callee) const;  // to be sent to `callee`
  // `from` has sent these hints.
  void Hinted(absl::Time now, const Callee& from, RouteHints hints, RouteActions* actions);

  // --- guests and hosts ---

  // `guest` waits here. Returns false if that is needless, or there is no room.
  bool GuestWaits(absl::Time now, const Callee& guest);
  // Its waiting call has ended.
  void GuestStopped(absl::Time now, const Callee& guest);
  // This daemon's wait has ended. `again`: the host has answered, and still wants it.
  void WaitEnded(const Callee& host, bool again, RouteActions* actions);

  // --- questions ---

  // The route whose last call or probe was answered; null if there is none.
  const Route* Working(const Callee& callee) const;
  // The route that calls take, whether or not it works.
  Route RouteOf(const Callee& callee) const;
  bool IsGuest(absl::Time now, const Callee& callee) const;
  // The daemons with this address that answer.
  std::vector<Callee> At(const std::string& address) const;

  // The node is dead or has left. Where its route is a tunnel, calls take the direct route until a
  // search finds another. Returns those callees.
  std::vector<Callee> DropTunnels(NodeId node);
  void Forget(const Callee& callee, RouteActions* actions);
  // Starts the searches that are due, and forgets unused routes. Call it at next_deadline().
  void Tick(absl::Time now, RouteActions* actions);
  absl::Time next_deadline() const;

 private:
  // What is known about the way to one callee.
  struct Entry {
    Route route;                        // the one that calls take
    bool works = false;                 // its last call or probe was answered
    absl::Time used_at;                 // when it was last asked for; see kUnusedRouteKept
    absl::Time first_contact_deadline;  // see kFirstRouteGrace; InfinitePast once it was reached
    std::set<Route> open_trials;        // the routes whose probes are under way
    bool has_failed = false;            // since it last worked
    bool was_refused = false;           // since the direct route last worked
    bool needs_no_proxy = false;        // a better route has worked once
    bool holds_calls = false;           // failed calls wait for the end of the search
    absl::Time search_at = absl::InfiniteFuture();  // of the next search
    absl::Duration search_backoff;                  // between searches for a better route
    absl::Time guest_until = absl::InfinitePast();  // until when it counts as waiting here
    bool asks_to_wait = false;                      // it wants this daemon as its guest
    std::string seed_address;                       // for kSeed
  };

  Entry* Find(const Callee& callee);
  // Null if the table is full, or if that callee can have no detour.
  Entry* FindOrAdd(absl::Time now, const Callee& callee);
  // Schedules a search, unless an earlier one is scheduled.
  void ScheduleSearch(absl::Time time, const Callee& callee, Entry* entry);
  std::vector<Route> ChooseRelays(const Callee& callee);
  // The routes that a search should try.
  std::vector<Route> Candidates(absl::Time now, const Callee& callee, const Entry& entry);
  bool HasRoomForTunnel(const Callee& callee) const;
  void Search(absl::Time now, const Callee& callee, Entry* entry, RouteActions* actions);
  // All probes have ended. Schedules the next search, or lets the held calls fail.
  void FinishSearch(absl::Time now, const Callee& callee, Entry* entry, RouteActions* actions);
  // Makes `route` the callee's route, and releases the held calls.
  void AdoptRoute(const Callee& callee, Entry* entry, const Route& route, RouteActions* actions);
  void WaitIfAsked(const Callee& host, Entry* entry, RouteActions* actions);

  const NodeId self_;
  const bool may_relay_;
  HasProxy has_proxy_;
  std::map<Callee, Entry> entries_;
  std::set<std::pair<absl::Time, Callee>> scheduled_searches_;  // by Entry::search_at
  std::set<Callee> relays_known_;                               // the daemons that offer to relay
  std::set<Callee> reached_as_guests_;                          // whose route is kGuest
  std::set<Callee> waiting_at_;                                 // at which this daemon waits
  std::multiset<Callee> open_tunnel_trials_;  // one element for each probe through a tunnel
  bool calls_are_slow_ = false;
  uint64_t searches_begun_ = 0;                     // varies the choice of relays
  absl::Time next_sweep_ = absl::InfiniteFuture();  // when unused routes are next forgotten
};

}  // namespace weightmesh
