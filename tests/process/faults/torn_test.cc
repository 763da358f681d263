// No torn data is ever mixed. Publishers and readers race at full speed, and every mixed block must
// come from one replica and one acceptable round. Data that is torn or has a flipped bit must be
// found, counted and not mixed.
//
// WEIGHTMESH_RACE_SECONDS (default 2) sets the length of each race.
#include <gtest/gtest.h>
#include <poll.h>
#include <signal.h>

#include <string>

#include "daemon/core/messages/run_config.h"
#include "tests/process/testing/marks.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"
#include "tests/testing/environment.h"

namespace weightmesh::torn_test {
namespace {

constexpr int kReplicas = 4;
// 18 segments, each longer than a block. Their length is a multiple of 8 bytes, so that there is no
// padding: a flipped bit in padding would do no harm.
constexpr uint64_t kParameters = 18 * 22'224;

GossipOptions MarkedRun(attach::Mode mode) {
  GossipOptions options;
  options.run_id = std::string("marked-") + ModeName(mode);
  options.mode = mode;
  options.staleness_rounds_max = mode == attach::Mode::kAsync ? 3 : 0;
  options.replicas = kReplicas;
  options.parameters = kParameters;
  options.marked = true;
  options.alpha = 1;
  return options;
}

void ExpectGoodEnds(GossipRun* run, std::vector<TrainerResult>* results) {
  for (int k = 0; k < run->options().replicas; ++k) {
    results->push_back(run->Result(k));
    const TrainerResult& result = results->back();
    EXPECT_EQ(result.exit_code, 0) << "trainer " << k;
    EXPECT_EQ(result.alone, 0u);
    EXPECT_EQ(result.AllPulls(), result.due) << "a pull without an outcome";
    std::printf("replica %d: %lu steps, %s\n", k, static_cast<unsigned long>(result.steps),
                result.DescribePulls().c_str());
  }
}

class Race : public ::testing::TestWithParam<attach::Mode> {};

TEST_P(Race, NoMixedBlockIsOfAnotherRound) {
  DaemonMesh mesh(kReplicas);
  GossipOptions options = MarkedRun(GetParam());
  options.steps = 0;
  GossipRun run(&mesh, options);
  for (int k = 0; k < kReplicas; ++k) {
    ASSERT_TRUE(Await([&] { return CountOf(run.Stats(k), v1::OUTCOME_ARRIVED) > 0; }));
  }
  poll(nullptr, 0, static_cast<int>(1000 * FromEnvironment("WEIGHTMESH_RACE_SECONDS", 2)));
  EXPECT_TRUE(run.AwaitRounds(20));
  run.Stop();
  std::vector<TrainerResult> results;
  ExpectGoodEnds(&run, &results);
  ExpectWholeSnapshots(run, /*from_scheduled=*/false);
  for (const TrainerResult& result : results) EXPECT_EQ(result.Pulls(Outcome::kCorrupt), 0u);
}

INSTANTIATE_TEST_SUITE_P(Modes, Race,
                         ::testing::Values(attach::Mode::kLockstep, attach::Mode::kOverlap,
                                           attach::Mode::kAsync),
                         [](const auto& info) { return std::string(ModeName(info.param)); });

// How many faults of one kind the daemon has injected, from the last line of its log.
uint64_t Injected(const std::string& log, const std::string& kind) {
  const size_t line = log.rfind("faults injected:");
  const size_t count = line == std::string::npos ? line : log.find(" " + kind + "=", line);
  if (count == std::string::npos) {
    ADD_FAILURE() << "no count of " << kind << " in the log";
    return 0;
  }
  return std::stoull(log.substr(count + kind.size() + 2));
}

// The daemon of replica 0 flips bits in segments that land. That of replica 1 tears segments. That
// of replica 2 does each once.
TEST(DamagedSegments, AreAllCountedAndNeverMixed) {
  DaemonMeshOptions mesh_options;
  mesh_options.weightmeshd = kWeightmeshdWithFaults;
  mesh_options.config_of = {
      "transport { faults { seed: 11 corrupt { rate: 0.03 } } }",
      "transport { faults { seed: 12 tear { rate: 0.03 } } }",
      "transport { faults { seed: 13 corrupt { nth: 40 } tear { nth: 41 } } }",
  };
  DaemonMesh mesh(kReplicas, mesh_options);
  GossipOptions options = MarkedRun(attach::Mode::kLockstep);
  options.steps = 200;
  GossipRun run(&mesh, options);
  std::vector<TrainerResult> results;
  ExpectGoodEnds(&run, &results);
  ExpectWholeSnapshots(run, /*from_scheduled=*/true);
  for (int k = 0; k < kReplicas; ++k) {
    ASSERT_EQ(mesh.Kill(k, SIGTERM), 0);
    const TrainerResult& result = results[k];
    EXPECT_EQ(result.due, options.steps * options.segments);
    EXPECT_EQ(result.Pulls(Outcome::kArrived) + result.Pulls(Outcome::kCorrupt), result.due)
        << result.DescribePulls();
    if (k == 3) {
      EXPECT_EQ(result.Pulls(Outcome::kCorrupt), 0u);
      continue;
    }
    const std::string log = mesh.daemon(k).Log();
    EXPECT_NE(log.find("ON PURPOSE"), std::string::npos) << "the daemon misbehaves without a word";
    const uint64_t flipped = Injected(log, "corrupted");
    const uint64_t torn = Injected(log, "torn");
    EXPECT_EQ(result.Pulls(Outcome::kCorrupt), flipped + torn);
    EXPECT_TRUE(k != 0 || flipped >= 50) << flipped;
    EXPECT_TRUE(k != 1 || torn >= 50) << torn;
    EXPECT_TRUE(k != 2 || (flipped == 1 && torn == 1)) << flipped << " and " << torn;
  }
}

}  // namespace
}  // namespace weightmesh::torn_test
