// Checks in the simulator that daemons spend only a bounded number of calls on machines that are
// gone, and still find one that comes back.
//
// A *sync* is the periodic message in which daemons tell each other their state. Preemptible
// machines come and go, so failed syncs to them must not pile up. Each launch imitates one
// `weightmesh run`. Machine 0 is the *first* machine, which opens the job. Every other one is
// configured to call one address, its *seed*: that of the machine `joins_at`, by default 0.
#include <gtest/gtest.h>

#include <cstdint>
#include <variant>
#include <vector>

#include "tests/sim/world/launched_machines.h"

namespace weightmesh::sim::lost_machines_test {

constexpr absl::Duration kSecond = absl::Seconds(1);
constexpr absl::Duration kMinute = absl::Minutes(1);

// Counts the syncs of all daemons that have failed.
struct FailedSyncs final : Observer {
  void OnStep(absl::Time /*now*/, uint32_t /*node*/, const Event& event,
              absl::Span<const Action> /*actions*/) override {
    count += std::holds_alternative<SyncFailed>(event) ? 1 : 0;
  }
  int count = 0;
};

// Lets `count` machines join and go, one after the other. Every second one leaves in order, and the
// others die.
void ComeAndGo(LaunchedMachines* machines, uint32_t count, uint32_t joins_at = 0) {
  for (uint32_t k = 0; k < count; ++k) {
    SimLaunch& spot = machines->Start({.machine = 4 + k, .joins_at = joins_at});
    ASSERT_TRUE(machines->Run(15 * kSecond, [&] { return spot.trains(); })) << k;
    if (k % 2 == 1) spot.node().Drain(kSecond, /*ends=*/true);
    machines->Run(2 * kSecond);
    spot.Kill();
  }
}

TEST(LostMachines, TheirSyncsAreLimitedForEachAndInTotal) {
  for (const uint32_t count : {1U, 36U}) {
    FailedSyncs failed;
    LaunchedMachines machines(1);
    machines.Start({});
    ComeAndGo(&machines, count);
    machines.Run(count == 1 ? 5 * kMinute : 20 * kSecond);
    machines.sim().Watch(&failed);
    machines.Run(kMinute);
    EXPECT_GT(failed.count, 0);
    // A daemon calls a long-lost machine every 30 s, and all lost machines together at most every 2
    // s. In a minute that makes 2 calls, or up to 31.
    EXPECT_LE(failed.count, count == 1 ? 2 : 31);
  }
}

// The restarted first machine has no seed. If nobody called it, it would begin a second job after 5
// s. Equal `origin`s show that it has got the running job's weights instead.
TEST(LostMachines, TheFirstMachineIsFoundAtOnceEvenIfItIsNobodysSeed) {
  LaunchedMachines machines(1);
  SimLaunch& first = machines.Start({});
  SimLaunch& second = machines.Start({.machine = 1});
  SimLaunch& third = machines.Start({.machine = 2, .joins_at = 1});
  ASSERT_TRUE(machines.Mix({&first, &second, &third}, 15 * kSecond));
  first.Kill();
  second.Kill();
  ComeAndGo(&machines, 30, /*joins_at=*/2);
  machines.Run(11 * kMinute);
  SimLaunch& again = machines.Start({});
  ASSERT_TRUE(machines.Run(10 * kSecond, [&] { return again.has_trained(); }));
  EXPECT_EQ(again.trainer()->model().origin, third.trainer()->model().origin);
}

TEST(LostMachines, ALongPartitionHealsWithoutASeed) {
  LaunchedMachines machines(1);
  SimLaunch& first = machines.Start({});
  const std::vector<SimLaunch*> all = {&machines.Start({.machine = 1}),
                                       &machines.Start({.machine = 2}),
                                       &machines.Start({.machine = 3})};
  ComeAndGo(&machines, 20);
  first.Kill();
  const uint32_t alone = all[0]->node().index();
  machines.sim().Part([alone](uint32_t a, uint32_t b) { return (a == alone) != (b == alone); });
  machines.Run(11 * kMinute);
  machines.sim().Part(nullptr);
  // Mix runs until all count each other as replicas, and each has averaged with a peer.
  EXPECT_TRUE(machines.Mix(all, kMinute));
}

}  // namespace weightmesh::sim::lost_machines_test
