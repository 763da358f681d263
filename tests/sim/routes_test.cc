// Tests how daemons find a *route* to each other's control port when only some can be dialed, as
// behind NAT. Each daemon's real Routes runs in virtual time, and calls (*syncs* with) every other
// once a second.
//
// A route is a direct dial, an HTTP *proxy*, a *tunnel* back over a connection that the other
// daemon has opened (kGuest), or a *relay* through a third daemon. A *callee* is the daemon being
// called.
//
// Each sync and its answer carry *hints*: whether the sender wants the receiver as its *guest*, and
// whether it can relay. A guest *waits* at its *host*: it keeps a call open there, over which it
// can be asked for a tunnel. A failed call starts a *search*, which sends test calls (*trials*)
// over the other routes.
#include "daemon/core/paths/routes.h"

#include <gtest/gtest.h>

#include <functional>
#include <map>
#include <vector>

#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

constexpr absl::Duration kHop = absl::Milliseconds(40);
constexpr absl::Duration kUnanswered = absl::Seconds(2);

class RouteWorld {
 public:
  // dials[a][b] says whether a can open connections to b. `by_proxy` says the same for a's proxy,
  // and is empty if nobody has one.
  RouteWorld(std::vector<std::vector<bool>> dials, uint64_t seed,
             std::vector<std::vector<bool>> by_proxy = {})
      : dials_(std::move(dials)),
        by_proxy_(std::move(by_proxy)),
        lives_(dials_.size(), true),
        random_(seed) {
    const auto has_proxy = [this](const std::string&) { return !by_proxy_.empty(); };
    for (size_t k = 0; k < size(); ++k) {
      routes_.emplace_back(CalleeOf(k).node, /*relays=*/true, has_proxy);
    }
    for (size_t a = 0; a < size(); ++a) {
      for (size_t b = 0; b < size(); ++b) {
        if (a != b) After(kHop * random_.Unit(), [=, this] { Sync(a, b); });
      }
    }
  }

  // All have the same private address.
  static Callee CalleeOf(size_t k) { return {{1, k + 1}, "192.168.1.2:7473"}; }
  size_t size() const { return dials_.size(); }
  const Route* Working(size_t a, size_t b) const { return routes_[a].Working(CalleeOf(b)); }
  void Kill(size_t k) { lives_[k] = false; }
  void DropTunnels(size_t a, size_t b) { routes_[a].DropTunnels(CalleeOf(b).node); }
  Route RouteOf(size_t a, size_t b) const { return routes_[a].RouteOf(CalleeOf(b)); }
  void LetDial(size_t a, size_t b) { dials_[a][b] = true; }

  void Run(absl::Duration time) {
    for (const absl::Time end = now_ + time; now_ < end; now_ += absl::Milliseconds(10)) {
      while (!events_.empty() && events_.begin()->first <= now_) {
        events_.extract(events_.begin()).mapped()();
      }
      for (size_t k = 0; k < size(); ++k) {
        if (now_ < routes_[k].next_deadline()) continue;
        RunAndDispatch(k, [this](Routes& routes, RouteActions* out) { routes.Tick(now_, out); });
      }
    }
  }

  // Whether a call over that route arrives. This mirrors the tunnels of the daemon's Router.
  bool Carries(size_t a, size_t b, const Route& route) const {
    if (!lives_[a] || !lives_[b]) return false;
    if (route.kind == Route::kProxy) return by_proxy_[a][b];
    if (route.dials()) return dials_[a][b];
    if (route.kind == Route::kGuest) return Hosts(a, b);
    const size_t relay = IndexOf(route.via);
    // The way to the relay must work, and must not be relayed itself.
    const Route to_relay = routes_[a].RouteOf(route.via);
    if (to_relay.kind == Route::kRelay || !Carries(a, relay, to_relay)) return false;
    // A relay serves only its guests. If two daemons that normally dial each other cannot, the
    // network has split, and a relay must not hide that.
    const bool leads_to_guest = Hosts(relay, b);
    const bool dials_for_guest = Hosts(relay, a) && dials_[relay][b];
    return leads_to_guest || dials_for_guest;
  }

  int trials = 0;      // probes of routes
  int held = 0;        // failed calls that were held back for a search
  int waits_open = 0;  // calls that guests keep open, so that their hosts can ask for a tunnel

 private:
  static size_t IndexOf(const Callee& callee) { return callee.node.low - 1; }
  bool Hosts(size_t host, size_t guest) const {
    return routes_[host].IsGuest(now_, CalleeOf(guest));
  }
  void After(absl::Duration time, std::function<void()> event) {
    events_.emplace(now_ + time, std::move(event));
  }
  // A failed call is either refused at once, or times out.
  absl::Duration TimeOf(bool arrives) {
    return arrives || random_.Below(2) == 0 ? kHop * (1 + random_.Unit()) : kUnanswered;
  }

  void RunAndDispatch(size_t k, const std::function<void(Routes&, RouteActions*)>& step) {
    if (!lives_[k]) return;
    RouteActions actions;
    step(routes_[k], &actions);
    for (const RouteAction& action : actions) {
      if (const auto* trial = std::get_if<TryRoute>(&action)) Try(k, *trial);
      if (const auto* wait = std::get_if<WaitAt>(&action)) Wait(k, IndexOf(wait->host));
    }
  }

  void Try(size_t a, const TryRoute& trial) {
    ++trials;
    const bool arrives = Carries(a, IndexOf(trial.callee), trial.route);
    After(TimeOf(arrives), [=, this] {
      RunAndDispatch(a, [&](Routes& routes, RouteActions* out) {
        routes.TrialEnded(now_, trial.callee, trial.route, arrives, out);
      });
    });
  }

  // The guest's call stays open for 5 s if the host takes it, and otherwise ends at once.
  void Wait(size_t guest, size_t host) {
    ++waits_open;
    After(kHop, [=, this] {
      const bool is_taken = lives_[host] && routes_[host].GuestWaits(now_, CalleeOf(guest));
      After(is_taken ? absl::Seconds(5) : kHop, [=, this] {
        --waits_open;
        routes_[host].GuestStopped(now_, CalleeOf(guest));
        RunAndDispatch(guest, [&](Routes& routes, RouteActions* out) {
          routes.WaitEnded(CalleeOf(host), is_taken && lives_[host], out);
        });
      });
    });
  }

  void DeliverHints(size_t from, size_t to) {
    RunAndDispatch(to, [&](Routes& routes, RouteActions* out) {
      routes.Hinted(now_, CalleeOf(from), routes_[from].HintsFor(CalleeOf(to)), out);
    });
  }

  void Sync(size_t a, size_t b) {
    if (!lives_[a]) return;
    const Route route = routes_[a].Use(now_, CalleeOf(b));
    const bool arrives = Carries(a, b, route);
    After(TimeOf(arrives), [=, this] {
      if (arrives) DeliverHints(a, b);
      RunAndDispatch(a, [&](Routes& routes, RouteActions* out) {
        if (arrives) return routes.Answered(CalleeOf(b), route, out);
        held += routes.Failed(now_, CalleeOf(b), route, out) ? 1 : 0;
      });
      if (arrives) DeliverHints(b, a);
      After(absl::Seconds(1), [=, this] { Sync(a, b); });
    });
  }

  std::vector<std::vector<bool>> dials_;
  std::vector<std::vector<bool>> by_proxy_;
  std::vector<bool> lives_;
  CounterRng random_;
  absl::Time now_ = absl::UnixEpoch();
  std::vector<Routes> routes_;
  std::multimap<absl::Time, std::function<void()>> events_;
};

// The first `open` daemons can be dialed by all. Each other one is at one of three sites, and can
// be dialed only from its own.
std::vector<std::vector<bool>> RandomSites(size_t count, size_t open, CounterRng* random) {
  std::vector<uint64_t> sites(count);
  for (uint64_t& site : sites) site = random->Below(3);
  std::vector<std::vector<bool>> dials(count, std::vector<bool>(count));
  for (size_t a = 0; a < count; ++a) {
    for (size_t b = 0; b < count; ++b) dials[a][b] = b < open || sites[a] == sites[b];
  }
  return dials;
}

void ExpectAllReachEachOther(const RouteWorld& world, size_t first_living) {
  for (size_t a = first_living; a < world.size(); ++a) {
    for (size_t b = first_living; b < world.size(); ++b) {
      if (a == b) continue;
      ASSERT_NE(world.Working(a, b), nullptr) << a << " to " << b;
      EXPECT_TRUE(world.Carries(a, b, *world.Working(a, b))) << a << " to " << b;
    }
  }
}

TEST(RoutesSim, EveryPairGetsItsBestRouteAndOutlivesARelay) {
  for (uint64_t seed = 1; seed <= 60; ++seed) {
    SCOPED_TRACE(seed);
    CounterRng random(seed);
    const size_t count = 4 + random.Below(6);
    const auto dials = RandomSites(count, 2 + random.Below(2), &random);
    RouteWorld world(dials, seed);
    world.Run(absl::Seconds(4));
    ExpectAllReachEachOther(world, 0);
    world.Run(absl::Seconds(10));
    for (size_t a = 0; a < count; ++a) {
      for (size_t b = 0; b < count; ++b) {
        const Route::Kind best =
            dials[a][b] ? Route::kDirect : (dials[b][a] ? Route::kGuest : Route::kRelay);
        EXPECT_TRUE(a == b || world.Working(a, b)->kind == best) << a << " to " << b;
      }
    }
    world.Kill(0);
    world.Run(absl::Seconds(4));
    ExpectAllReachEachOther(world, 1);
  }
}

TEST(RoutesSim, WhereAllCanBeDialedNothingIsTriedAndADeathShowsAtOnce) {
  CounterRng random(1);
  RouteWorld world(RandomSites(8, 8, &random), 1);
  world.Run(absl::Seconds(10));
  EXPECT_EQ(world.waits_open, 0);
  world.Kill(0);
  world.Run(absl::Seconds(10));
  EXPECT_EQ(world.trials, 0);
  EXPECT_EQ(world.held, 0);
}

TEST(RoutesSim, DaemonsBehindProxiesReachAllAndLeaveTheProxyWhenTheyCan) {
  for (uint64_t seed = 1; seed <= 20; ++seed) {
    SCOPED_TRACE(seed);
    // Nobody can dial directly. Daemons 1 and 2 reach daemon 0 through their proxies.
    const std::vector<bool> none(3);
    RouteWorld world({none, none, none}, seed, {none, {true, false, false}, {true, false, false}});
    world.Run(absl::Seconds(8));
    ExpectAllReachEachOther(world, 0);
    EXPECT_EQ(world.RouteOf(1, 0).kind, Route::kProxy);
    EXPECT_EQ(world.RouteOf(1, 2).kind, Route::kRelay);
    world.LetDial(1, 0);
    // While a detour works, better routes are tried again after pauses of up to 60 s.
    world.Run(absl::Seconds(70));
    EXPECT_EQ(world.RouteOf(1, 0).kind, Route::kDirect);
  }
}

TEST(RoutesSim, AProxyThatIsNotNeededIsNotAskedAndDelaysNoDeath) {
  CounterRng random(1);
  const auto all = RandomSites(4, 4, &random);
  RouteWorld world(all, 1, all);
  world.Run(absl::Seconds(10));
  world.Kill(0);
  world.Run(absl::Seconds(10));
  EXPECT_EQ(world.trials, 0);
  EXPECT_EQ(world.held, 0);
}

// A *seed* is a configured address, whose node id is not known yet. Failed returns whether the
// failed call should be held back until a search for another route has ended.
TEST(Routes, ASeedIsTriedByProxyAndNoCallWaitsForThat) {
  Routes routes({1, 1}, /*relays=*/true, [](const std::string&) { return true; });
  const absl::Time now = absl::UnixEpoch();
  const Callee seed{{}, "a:1"};
  RouteActions actions;
  EXPECT_FALSE(routes.Failed(now, seed, routes.Use(now, seed), &actions));
  routes.TrialEnded(now, seed, {Route::kProxy, seed}, /*answered=*/true, &actions);
  EXPECT_EQ(routes.Use(now, seed).kind, Route::kProxy);
  EXPECT_TRUE(routes.At("a:1").empty());
}

// Daemon 0 cannot dial daemon 1, so daemon 1 waits there as its guest. The direct route is tried
// again after pauses that double from 1 s to 60 s.
TEST(RoutesSim, APortThatOpensIsFoundAndTheWaitingEnds) {
  RouteWorld world({{true, false}, {true, true}}, 1);
  world.Run(absl::Minutes(5));
  EXPECT_EQ(world.Working(0, 1)->kind, Route::kGuest);
  EXPECT_LT(world.trials, 20) << "the direct route is tried ever more rarely";
  world.LetDial(0, 1);
  world.Run(absl::Seconds(70));
  EXPECT_EQ(world.Working(0, 1)->kind, Route::kDirect);
  EXPECT_EQ(world.waits_open, 0);
}

// All can dial daemon 0, and nobody can dial 1 or 2. DropTunnels is what a daemon does when it
// takes the callee for dead. The route then falls back to kDirect until a search finds another.
TEST(RoutesSim, ATunnelThatWasDroppedComesBackOnlyIfItsDaemonLives) {
  for (const bool lives : {false, true}) {
    RouteWorld world({{true, false, false}, {true, true, false}, {true, false, true}}, 1);
    world.Run(absl::Seconds(10));
    if (!lives) world.Kill(2);
    world.DropTunnels(0, 2);
    world.DropTunnels(1, 2);
    world.Run(absl::Seconds(4));
    EXPECT_EQ(world.RouteOf(0, 2).kind, lives ? Route::kGuest : Route::kDirect);
    EXPECT_EQ(world.RouteOf(1, 2).kind, lives ? Route::kRelay : Route::kDirect);
  }
}

// Calls are slow while the mesh is overloaded. A timeout then says nothing about the route.
TEST(Routes, WhileAllCallsAreSlowOnlyARefusalStartsASearch) {
  Routes routes({1, 1}, /*relays=*/true);
  routes.set_calls_are_slow(true);
  const absl::Time now = absl::UnixEpoch();
  const Callee callee{{2, 2}, "a:1"};
  routes.GuestWaits(now, callee);
  RouteActions actions;
  const auto tries = [&actions] {
    return std::ranges::any_of(actions,
                               [](auto& one) { return std::holds_alternative<TryRoute>(one); });
  };
  routes.Failed(now, callee, routes.Use(now, callee), &actions);
  routes.Tick(now + absl::Seconds(2), &actions);
  EXPECT_FALSE(tries());

  const Route route = routes.Use(now + absl::Seconds(3), callee);
  routes.Refused(callee);
  routes.Failed(now + absl::Seconds(3), callee, route, &actions);
  routes.Tick(now + absl::Seconds(4), &actions);
  EXPECT_TRUE(tries());
}

// Sixteen relays are known, and trials of tunnels get no answer. At most 4 trials may be open for
// each of the 8 callees, and at most 2 in all while calls are slow. Each trial that ends makes room
// for one more.
TEST(Routes, LateTunnelsCauseNoFurtherOnes) {
  for (const auto& [are_slow, expected] : {std::pair(false, 8 * 4U), std::pair(true, 2U)}) {
    Routes routes({1, 1}, /*relays=*/true);
    routes.set_calls_are_slow(are_slow);
    absl::Time now = absl::UnixEpoch();
    RouteActions actions;
    for (uint64_t k = 0; k < 16; ++k) {
      routes.Hinted(now, {{2, k}, "open:1"}, {.relays = true}, &actions);
      routes.Answered({{2, k}, "open:1"}, {}, &actions);
    }
    // Lets eight daemons refuse ten calls each, and returns the trials of tunnels that this starts.
    const auto new_tunnels = [&] {
      for (uint64_t k = 0; k < 80; ++k, now += absl::Milliseconds(100)) {
        const Callee callee{{3, k % 8}, "private:1"};
        const Route route = routes.Use(now, callee);
        routes.Refused(callee);
        routes.Failed(now, callee, route, &actions);
        routes.Tick(now, &actions);
      }
      std::vector<TryRoute> tunnels;
      for (const RouteAction& action : std::exchange(actions, {})) {
        const auto* trial = std::get_if<TryRoute>(&action);
        if (trial != nullptr && !trial->route.dials()) tunnels.push_back(*trial);
      }
      return tunnels;
    };
    const std::vector<TryRoute> open = new_tunnels();
    ASSERT_EQ(open.size(), expected);
    // While calls are slow, a trial is *patient*: it gets the longest timeout of any call.
    EXPECT_EQ(open[0].is_patient, are_slow);
    routes.TrialEnded(now, open[0].callee, open[0].route, /*answered=*/false, &actions);
    EXPECT_EQ(new_tunnels().size(), 1);
  }
}

TEST(Routes, TheNumberOfCalleesIsLimitedAndUnusedOnesAreForgotten) {
  Routes routes({1, 1}, /*relays=*/true);
  const absl::Time now = absl::UnixEpoch();
  for (uint64_t k = 0; k < kCalleesMax; ++k) ASSERT_TRUE(routes.GuestWaits(now, {{2, k}, "a:1"}));
  EXPECT_FALSE(routes.GuestWaits(now, {{3, 3}, "a:1"}));
  RouteActions actions;
  routes.Tick(now + kUnusedRouteKept, &actions);
  EXPECT_TRUE(routes.GuestWaits(now + kUnusedRouteKept, {{3, 3}, "a:1"}));
}

}  // namespace
}  // namespace weightmesh
