// Daemons that get only a sliver of a processor form a mesh slowly, and hold nobody for dead.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "tests/sim/linked_mesh.h"

namespace weightmesh::sim {
namespace {

TEST(SimOverload, AJobOf64StartsWithoutAWarningAndStillFindsADeath) {
  SimOptions options = OptionsOf({.replicas = 64, .model_bytes = 4, .mode = Mode::kOverlap});
  options.step = absl::Seconds(1);
  options.wave = 1;
  // As measured with 64 daemons on two cores.
  options.call_work = absl::Milliseconds(30);
  options.handshake_work = absl::Milliseconds(300);
  options.timer_delay = absl::Milliseconds(12);
  Warnings warnings;
  Simulator sim(options);
  sim.Watch(&warnings);
  sim.StartNodes();
  sim.RunFor(absl::Seconds(64));
  sim.AttachAll();
  ASSERT_TRUE(RunUntilAll(&sim, absl::Minutes(3), Trains));
  sim.RunFor(absl::Minutes(1));
  EXPECT_THAT(warnings.lines(), ::testing::IsEmpty());

  sim.Part([](uint32_t a, uint32_t b) { return (a == 7) != (b == 7); });
  sim.RunFor(absl::Minutes(1));
  EXPECT_THAT(warnings.lines(),
              ::testing::Contains(::testing::HasSubstr("node7:7070 is dead")).Times(63));
}

}  // namespace
}  // namespace weightmesh::sim
