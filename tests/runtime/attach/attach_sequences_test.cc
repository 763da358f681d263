// Random sequences of messages and actions of trainers at the attach socket, with a real core. No
// sequence may crash or stall the daemon, or leave anything behind.
//
// Each sequence depends on its seed only. It runs in a child process, and its steps are shown if it
// fails. WEIGHTMESH_ATTACH_SEED=7 runs one sequence in the test's own process, for a debugger.
// WEIGHTMESH_ATTACH_SEEDS=100000 sets the number of sequences.
#include <gtest/gtest.h>
#include <spdlog/spdlog.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <random>
#include <vector>

#include "absl/strings/numbers.h"
#include "tests/runtime/attach/attach_world.h"

namespace weightmesh::attach_sequences_test {
namespace {

using Kind = AttachStep::Kind;

constexpr uint64_t kSeeds = 300;
constexpr size_t kStepsMax = 60;

uint64_t NumberFrom(const char* variable, uint64_t otherwise) {
  const char* text = std::getenv(variable);
  uint64_t number = 0;
  return text != nullptr && absl::SimpleAtoi(text, &number) ? number : otherwise;
}

// Random numbers. Uses the engine alone, because distributions differ between standard libraries.
class Dice {
 public:
  explicit Dice(uint64_t seed) : engine_(seed) {}
  uint32_t Below(uint32_t end) { return static_cast<uint32_t>(engine_() % end); }

 private:
  std::mt19937_64 engine_;
};

AttachStep DrawStep(Dice* dice) {
  // A kind is drawn as often as it is listed here.
  constexpr Kind kKinds[] = {
      Kind::kAttach,  Kind::kAttach,    Kind::kAttach,      Kind::kAttach,    Kind::kJoin,
      Kind::kLeave,   Kind::kLeave,     Kind::kLeave,       Kind::kClose,     Kind::kClose,
      Kind::kClose,   Kind::kBlob,      Kind::kBlobRequest, Kind::kCommand,   Kind::kCommand,
      Kind::kCommand, Kind::kCommand,   Kind::kTransfers,   Kind::kTransfers, Kind::kTransfers,
      Kind::kPeer,    Kind::kPeerPulls, Kind::kTime,        Kind::kTime};
  AttachStep step;
  step.kind = kKinds[dice->Below(std::size(kKinds))];
  step.who = dice->Below(AttachWorld::kTrainers);
  step.value = dice->Below(1000);
  if (step.kind == Kind::kTime && dice->Below(4) == 0) step.value *= 10;
  if (step.kind == Kind::kTransfers) step.value %= 20;
  // These are rare, because little can happen after them.
  if (dice->Below(200) == 0) step.kind = Kind::kScribble;
  if (dice->Below(400) == 0) step.kind = Kind::kDrain;
  return step;
}

void Play(uint64_t seed) {
  spdlog::set_level(spdlog::level::off);
  Dice dice(seed);
  constexpr attach::Mode kModes[] = {attach::Mode::kLockstep, attach::Mode::kOverlap,
                                     attach::Mode::kAsync};
  AttachWorld::Options options;
  options.mode = kModes[dice.Below(3)];
  options.replicas_min = 1 + dice.Below(3);
  options.has_lower_id = dice.Below(2) == 0;
  std::vector<AttachStep> steps(1 + dice.Below(kStepsMax));
  for (AttachStep& step : steps) step = DrawStep(&dice);
  AttachWorld(options).Play(steps);
}

[[noreturn]] void PlayAndExit(uint64_t seed) {
  Play(seed);
  std::fflush(nullptr);
  ::_exit(testing::Test::HasFailure() ? 1 : 0);
}

TEST(AttachSequencesTest, NoSequenceOfStepsHarmsTheDaemon) {
  if (const uint64_t one = NumberFrom("WEIGHTMESH_ATTACH_SEED", 0); one != 0) return Play(one);
  const uint64_t seeds = NumberFrom("WEIGHTMESH_ATTACH_SEEDS", kSeeds);
  for (uint64_t seed = 1; seed <= seeds; ++seed) {
    ASSERT_EXIT(PlayAndExit(seed), testing::ExitedWithCode(0), "")
        << "play it alone with WEIGHTMESH_ATTACH_SEED=" << seed;
  }
}

// The shortest sequence that once crashed the daemon.
TEST(AttachSequencesTest, ANameThatPassesToAnotherTrainerBeforeTheStartHarmsNobody) {
  spdlog::set_level(spdlog::level::off);
  AttachWorld({.replicas_min = 3})
      .Play({{Kind::kAttach, 0, 0},
             {Kind::kLeave, 0, 0},
             {Kind::kAttach, 1, 0},
             {Kind::kClose, 0, 0}});
}

// All calls to other daemons share one limit. If each request of a trainer made a call, syncs would
// fail.
TEST(AttachSequencesTest, ATrainerThatAsksForManyBlobsCausesOneCall) {
  spdlog::set_level(spdlog::level::off);
  std::vector<AttachStep> steps = {{Kind::kAttach, 0, 0}};
  steps.insert(steps.end(), 50, AttachStep{Kind::kBlobRequest, 0, 0});
  steps.push_back({Kind::kTransfers, 0, 100});
  steps.insert(steps.end(), 50, AttachStep{Kind::kBlobRequest, 0, 0});
  AttachWorld world({.replicas_min = 1});
  world.Play(steps);
  EXPECT_EQ(world.blobs_asked_for(), 2);
}

}  // namespace
}  // namespace weightmesh::attach_sequences_test
