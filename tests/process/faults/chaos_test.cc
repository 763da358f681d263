// Tests that real daemons and trainers survive random kills, pauses, drains and restarts, and form
// one mesh again afterwards (see chaos.h). The mesh may settle after each fault, so the sequence of
// faults does not depend on this machine's speed.
//
// The trainers never change their weights, so any difference from the initial ones is corruption.
#include "tests/process/faults/chaos.h"

namespace weightmesh {
namespace {

TEST(SettledChaos, TrainingGoesOnAndEndsAsOneMesh) {
  Chaos chaos(attach::Mode::kLockstep);
  chaos.StrikeAndHeal(/*settles=*/true);
  chaos.run().ExpectStartWeights();
}

}  // namespace
}  // namespace weightmesh
