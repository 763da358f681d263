// One run under chaos, whose strikes do not depend on the speed of the machine.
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
