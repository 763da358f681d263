// Tests the sync planner (client/src/course) in a simulated run, with changing links, slow
// replicas, joins, resumes and lost daemons. All replicas must switch their sync interval at the
// same step, and none may wait forever. course_world.h has the simulation.
#include <gtest/gtest.h>

#include "tests/client/course/course_world.h"

namespace weightmesh::client {
namespace {

TEST(CourseSimulationTest, AllReplicasSwitchAtOneStepAndNoneWaitsForEver) {
  CourseTally tally;
  for (uint64_t seed = 0; seed < 1000; ++seed) {
    EXPECT_EQ(CourseWorld(seed, &tally).Run(), "") << "seed " << seed;
  }
  // Each kind of event must have occurred often, or the test above would prove little.
  for (const uint64_t count : {tally.joins, tally.resumes, tally.switches, tally.skipped_steps,
                               tally.consensuses, tally.returns, tally.restarts}) {
    EXPECT_GT(count, 1000u);
  }
}

// With 12 or 60 more replicas, a decision needs more rounds to spread before it takes effect.
TEST(CourseSimulationTest, NewsHasTimeToReachManyReplicas) {
  CourseTally tally;
  for (uint64_t seed = 0; seed < 32; ++seed) {
    EXPECT_EQ(CourseWorld(seed, &tally, seed < 24 ? 12 : 60).Run(), "") << "seed " << seed;
  }
  EXPECT_GT(tally.switches, 50u);
}

}  // namespace
}  // namespace weightmesh::client
