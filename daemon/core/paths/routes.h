// Routes: how calls get to each other daemon, and at which daemons this one waits for calls. Pure.
//
// A daemon dials another at its address if it can, or else through its HTTP proxy. If it cannot, it
// asks the other to *wait* at it, as its guest: the guest keeps a call open, and dials a tunnel
// on request. If neither can dial the other, a third daemon relays the tunnel. Routes are
// found by probes, for each pair of daemons, so nobody has to know what stands between them.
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

// A daemon at an address. Both count: machines behind different routers may have the same private
// address, and a copied state directory gives two machines the same node_id.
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

// A daemon that was never reached has this much time to connect as a guest.
constexpr absl::Duration kFirstRouteGrace = absl::Seconds(1);
// A guest counts for this long after its last wait has ended.
constexpr absl::Duration kGuestGrace = absl::Seconds(3);
constexpr absl::Duration kUnusedRouteKept = absl::Minutes(10);
constexpr size_t kCalleesMax = 16384;

class Routes {
 public:
  // `relays`: whether this daemon relays for others. `has_proxy`: whether a proxy may be asked for
  // an address.
  using HasProxy = std::function<bool(const std::string& address)>;
  Routes(
      NodeId self, bool relays, HasProxy has_proxy = [](const std::string&) { return false; })
      : self_(self), relays_(relays), has_proxy_(std::move(has_proxy)) {}

  // --- calls ---

  // The route for a call that begins now. The node of a seed is zero.
  Route Use(absl::Time now, const Callee& callee);
  void Answered(const Callee& callee, const Route& route, RouteActions* actions);
  // While all calls are slow, a late answer starts no search: each detour costs further handshakes.
  // Then only Refused does, which says that no connection came about. Failed follows it.
  // Tunnels are then tried a few at a time.
  void set_calls_are_slow(bool are_slow) { calls_are_slow_ = are_slow; }
  void Refused(const Callee& callee);
  // A call has not reached the daemon. True: hold it, until RouteChanged or SearchEnded.
  bool Failed(absl::Time now, const Callee& callee, const Route& route, RouteActions* actions);
  void TrialEnded(absl::Time now, const Callee& callee, const Route& route, bool answered,
                  RouteActions* actions);

  // `callee` has answered a call to a seed at `address`.
  void AnsweredAtSeed(absl::Time now, const Callee& callee, const std::string& address);

  // --- hints in syncs ---

  RouteHints HintsFor(const Callee& callee) const;
  void Hinted(absl::Time now, const Callee& from, RouteHints hints, RouteActions* actions);

  // --- waiting ---

  // `guest` waits here. Returns false if that is needless, or there is no room.
  bool GuestWaits(absl::Time now, const Callee& guest);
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
  void Tick(absl::Time now, RouteActions* actions);
  absl::Time next_deadline() const;

 private:
  struct Entry {
    Route route;
    bool works = false;
    absl::Time used_at;
    absl::Time grace_until;  // InfinitePast once it was reached
    std::set<Route> trials;
    bool has_failed = false;      // since it last worked
    bool was_refused = false;     // since the direct route last worked
    bool needs_no_proxy = false;  // a better route has worked once
    bool holds_calls = false;
    absl::Time search_at = absl::InfiniteFuture();
    absl::Duration pause;  // between searches for a better route
    absl::Time guest_until = absl::InfinitePast();
    bool asks_to_wait = false;
    std::string seed_address;  // for kSeed
  };

  Entry* Find(const Callee& callee);
  Entry* FindOrAdd(absl::Time now, const Callee& callee);
  void SearchAt(absl::Time time, const Callee& callee, Entry* entry);
  std::vector<Route> Candidates(absl::Time now, const Callee& callee, const Entry& entry);
  bool HasRoomForTunnel(const Callee& callee) const;
  void Search(absl::Time now, const Callee& callee, Entry* entry, RouteActions* actions);
  void SearchIsOver(absl::Time now, const Callee& callee, Entry* entry, RouteActions* actions);
  void Works(const Callee& callee, Entry* entry, const Route& route, RouteActions* actions);
  void WaitIfAsked(const Callee& host, Entry* entry, RouteActions* actions);

  const NodeId self_;
  const bool relays_;
  HasProxy has_proxy_;
  std::map<Callee, Entry> entries_;
  std::set<std::pair<absl::Time, Callee>> searches_;  // by Entry::search_at
  std::set<Callee> relays_known_;
  std::set<Callee> guests_;  // whose route is kGuest
  std::set<Callee> hosts_;   // at which this daemon waits
  std::multiset<Callee> tunnel_trials_;
  bool calls_are_slow_ = false;
  uint64_t searches_begun_ = 0;
  absl::Time next_sweep_ = absl::InfiniteFuture();
};

}  // namespace weightmesh
