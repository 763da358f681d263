// Tests that a daemon leaks no descriptors, threads or memory while its peers are killed, paused,
// drained and restarted at random (see chaos.h). The daemons and trainers are real, in each gossip
// mode, and a fault may also hit a replica that is still joining.
//
// The trainers never change their weights, so any difference from the initial ones is corruption.
#include "daemon/core/messages/run_config.h"
#include "tests/process/faults/chaos.h"
#include "tests/process/testing/footprint.h"

namespace weightmesh {
namespace {

TEST(LeakChaos, TrainingGoesOnAndEndsAsOneMesh) {
  // Connections to daemons that have ended may still be open, and gRPC keeps some threads.
  const GrowthLimit growth{
      .descriptors = 2 * Chaos::kReplicas, .threads = 8, .mappings = 64, .resident_kb = 16 << 10};
  for (const auto mode : {attach::Mode::kLockstep, attach::Mode::kOverlap, attach::Mode::kAsync}) {
    SCOPED_TRACE(ModeName(mode));
    Chaos chaos(mode);
    const Footprint before = FootprintOf(chaos.seed_daemon());
    chaos.StrikeAndHeal(/*settles=*/false);
    EXPECT_EQ(AwaitReturnTo(before, chaos.seed_daemon(), growth, kLimit), "");
    chaos.run().ExpectStartWeights();
  }
}

}  // namespace
}  // namespace weightmesh
