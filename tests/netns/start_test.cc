// Daemons form one mesh in whatever order they start: all at once, or the seed last.
#include <algorithm>
#include <cstdio>

#include "absl/time/clock.h"
#include "daemon/core/base/hash.h"
#include "tests/netns/network_test.h"
#include "tests/testing/environment.h"

namespace weightmesh {
namespace {

using Start = NetworkTest;

TEST_F(Start, ASeedThatStartsLaterConnectsTheDaemonsThatWaitForIt) {
  DaemonMeshOptions options = MeshOf(3);
  options.seeds_of = {{}, {0}, {0}};
  options.absent = {0};
  DaemonMesh mesh(3, options);
  // They have called the seed more than once, and know no other daemon.
  for (int k : {1, 2}) {
    EXPECT_TRUE(Await([&] { return mesh.Stats(k, "").uptime_ms() > 2500; }));
    EXPECT_EQ(mesh.Reachable(k), 1);
  }
  mesh.Restart(0);
  EXPECT_TRUE(AwaitOneMesh(mesh, {0, 1, 2}));
}

// Each daemon gets one or two others as seeds, so that all are connected. A daemon may start before
// all of its seeds.
TEST_F(Start, DaemonsThatStartAtOnceAlwaysFormOneMesh) {
  const uint64_t starts = FromEnvironment("WEIGHTMESH_NETNS_STARTS", 4);
  CounterRng rng(1);
  double longest = 0;
  for (uint64_t start = 0; start < starts && !HasFailure(); ++start) {
    DaemonMeshOptions options = MeshOf(kNodes);
    options.seeds_of.resize(kNodes);
    for (int k = 0; k < kNodes; ++k) {
      // One seed has a lower number, and perhaps there is a second one with a higher number.
      const auto before = static_cast<int>(rng.Below(std::max(k, 1)));
      const auto after = static_cast<int>(k + rng.Below(kNodes - k));
      if (before != k) options.seeds_of[k].push_back(before);
      if (after != k) options.seeds_of[k].push_back(after);
    }
    DaemonMesh mesh(kNodes, options);
    const absl::Time begin = absl::Now();
    EXPECT_TRUE(AwaitOneMesh(mesh, {0, 1, 2, 3})) << "start " << start;
    longest = std::max(longest, absl::ToDoubleSeconds(absl::Now() - begin));
  }
  std::printf("%llu starts: one mesh within %.2f s of the last one's start\n",
              static_cast<unsigned long long>(starts), longest);
}

}  // namespace
}  // namespace weightmesh
