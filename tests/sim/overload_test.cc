// Checks in the simulator that daemons with very little processor time still form a mesh, declare
// no living node dead, and tell their own overload from a slow link.
//
// The simulator runs the daemons' real decision logic on one thread, in virtual time. It models
// overload as processor time for each call, and as timers that fire late.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "tests/sim/linked_mesh.h"

namespace weightmesh::sim {
namespace {

TEST(SimOverload, AJobOf64StartsWithoutAWarningAndStillFindsADeath) {
  SimOptions options = OptionsOf({.replicas = 64, .model_bytes = 4, .mode = Mode::kOverlap});
  options.step = absl::Seconds(1);
  options.wave = 1;  // one daemon starts each second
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

  // Node 7 is cut off, and each of the other 63 daemons must report its death once.
  sim.Part([](uint32_t a, uint32_t b) { return (a == 7) != (b == 7); });
  sim.RunFor(absl::Minutes(1));
  EXPECT_THAT(warnings.lines(),
              ::testing::Contains(::testing::HasSubstr("node7:7070 is dead")).Times(63));
}

// Three trainers report that they sync rarely, and then pause as for a last save. Returns the
// bottleneck that the daemon blames for most of the run.
Bottleneck::Kind BottleneckWith(absl::Duration timer_delay, double model_bytes = 2e6) {
  SimOptions options =
      OptionsOf({.replicas = 3, .model_bytes = model_bytes, .mode = Mode::kOverlap});
  options.timer_delay = timer_delay;
  Simulator sim(options);
  sim.StartAll();
  EXPECT_TRUE(RunUntilAll(&sim, absl::Minutes(1), Trains));
  for (uint32_t step = 1; step <= 20; ++step) {
    steering::Report report;
    report.effort = {.steps = step, .seconds = 1.0 * step, .local_steps = 50};
    for (uint32_t k = 0; k < sim.nodes(); ++k)
      sim.node(k).Post(absl::ZeroDuration(), TrainerReported{sim.trainer(k).attach(), report});
    sim.RunFor(absl::Seconds(1));
  }
  sim.RunFor(absl::Minutes(1));
  const RunProgress run = sim.node(0).core().Progress("").at(0);
  // After the pause there is no present bottleneck.
  EXPECT_EQ(run.bottleneck.kind, Bottleneck::kUnknown);
  return run.usual_bottleneck.kind;
}

// A daemon ignores timers that are up to 4 ms late. At 12 ms it counts as short of processor time,
// and the finding blames the processors (kOwner). A model of 4 bytes leaves the links idle.
TEST(SimOverload, IsToldFromASlowLink) {
  EXPECT_EQ(BottleneckWith(absl::Milliseconds(4)), Bottleneck::kLink);
  EXPECT_EQ(BottleneckWith(absl::Milliseconds(12)), Bottleneck::kOwner);
  EXPECT_EQ(BottleneckWith(absl::Milliseconds(4), 4), Bottleneck::kNone) << "the links are idle";
}

}  // namespace
}  // namespace weightmesh::sim
