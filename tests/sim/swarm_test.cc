// Random meshes with random faults, drawn from a seed. All checks in tests/sim/check must always
// hold, and after the faults the mesh must work as before.
//
// WEIGHTMESH_SIM_SEEDS=10000 tries this many more seeds, for example in a night.
// WEIGHTMESH_SIM_SEED=7 runs one seed alone.
#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <cstdio>
#include <cstdlib>
#include <limits>
#include <random>
#include <string>
#include <utility>
#include <vector>

#include "absl/strings/numbers.h"
#include "tests/sim/check/contraction.h"
#include "tests/sim/check/hull.h"
#include "tests/sim/check/one_reader.h"
#include "tests/sim/check/patience.h"
#include "tests/sim/check/resurrection.h"
#include "tests/sim/check/views.h"
#include "tests/sim/scripts/chaos.h"
#include "tests/testing/environment.h"

namespace weightmesh::sim {
namespace {

constexpr uint64_t kFixedSeeds = 50;
constexpr uint64_t kMoreSeeds = 3;

// Number of rounds that are checked after the healing.
constexpr uint64_t kHealedRounds = 20;
// After this time all daemons must have the same view, and all replicas must train. A stopped
// transfer is found after two deadlines, on both sides. Halves of a mesh that believe each other
// dead try to meet every few seconds.
constexpr absl::Duration kHealingLimit = absl::Seconds(40);
constexpr absl::Duration kLook = absl::Milliseconds(200);

// How many rounds apart `trainers` may be in lockstep. A slow trainer delays its reader, both delay
// their readers in the next round, and so on. So the number of delayed trainers doubles in each
// round at first, and the last few take some more rounds.
constexpr uint64_t ApartMax(size_t trainers) { return std::bit_width(trainers) + 3; }

// The fixed seeds 1, 2, 3, …, and a few that follow from the test's seed.
std::vector<uint64_t> Seeds() {
  if (const uint64_t one = FromEnvironment("WEIGHTMESH_SIM_SEED", 0); one != 0) return {one};
  std::vector<uint64_t> seeds;
  for (uint64_t seed = 1; seed <= kFixedSeeds; ++seed) seeds.push_back(seed);
  const uint64_t more = FromEnvironment("WEIGHTMESH_SIM_SEEDS", kMoreSeeds);
  for (uint64_t k = 0; k < more; ++k) seeds.push_back(1'000'000 * TestSeed() + k);
  return seeds;
}

// Runs the mesh of one seed from start to end.
class SwarmOfOne {
 public:
  SwarmOfOne(uint64_t seed, Contraction* contraction)
      : contraction_(contraction),
        simulator_(Chaos::DrawOptions(seed)),
        resurrection_(&simulator_),
        patience_(Travel(simulator_.options()), &simulator_.ledger()),
        chaos_(seed, &simulator_) {
    simulator_.Watch(&resurrection_);
    simulator_.Watch(&patience_);
  }

  // Returns the trace.
  uint64_t Run() {
    EXPECT_TRUE(chaos_.Run());
    chaos_.Heal();
    ExpectHealed("after the healing");
    EXPECT_TRUE(chaos_.ReturnAll()) << "who has ended cannot come back; " << chaos_.history();
    ExpectHealed("when all are back");
    EXPECT_TRUE(chaos_.Finish());
    EXPECT_EQ(simulator_.Audit(), "") << chaos_.history();
    Hull hull;
    for (uint32_t k = 0; k < simulator_.trainers(); ++k) {
      hull.Add(simulator_.trainer(k).initial_weights());
    }
    EXPECT_EQ(hull.Check(simulator_.ledger()), "");
    return simulator_.ledger().trace();
  }

 private:
  // How long a pull may take: a request and its data, after another transfer that holds the
  // reader's lease.
  static absl::Duration Travel(const SimOptions& options) {
    return 2 * options.doorbell + 3 * (options.frame_delay + options.frame_jitter) +
           2 * (options.transfer + options.transfer_jitter);
  }

  // The lowest and the highest current round of the trainers that take part.
  std::pair<uint64_t, uint64_t> NewestRounds() {
    std::pair<uint64_t, uint64_t> newest = {std::numeric_limits<uint64_t>::max(), 0};
    for (uint32_t k = 0; k < simulator_.trainers(); ++k) {
      if (simulator_.trainer(k).state() != TrainerState::kTraining) continue;
      const uint64_t round = Value(simulator_.trainer(k).newest_round());
      newest = {std::min(newest.first, round), std::max(newest.second, round)};
    }
    return newest;
  }

  // Why the mesh is not settled yet; empty if it is. In a settled mesh no replica joins or leaves,
  // all daemons have one view, and all links between daemons with replicas work.
  std::string Unsettled() {
    for (uint32_t k = 0; k < simulator_.trainers(); ++k) {
      const SimTrainer& trainer = simulator_.trainer(k);
      if (!trainer.IsDone() && trainer.state() != TrainerState::kTraining) {
        return absl::StrCat("trainer ", k, " is on its way");
      }
    }
    // In lockstep a replica that was left behind continues at the round of the others when it
    // notices.
    const auto [behind, ahead] = NewestRounds();
    if (simulator_.options().run.mode == Mode::kLockstep &&
        ahead > behind + ApartMax(chaos_.live().size())) {
      return absl::StrCat("trainers are in rounds ", behind, " and ", ahead);
    }
    for (uint32_t a = 0; a < simulator_.nodes(); ++a) {
      for (uint32_t b = a + 1; b < simulator_.nodes(); ++b) {
        if (!HasReplica(a) || !HasReplica(b) || simulator_.data().Works(a, b)) continue;
        return absl::StrCat("the link of nodes ", a, " and ", b, " does not work");
      }
    }
    return CheckViews(simulator_, "run");
  }

  bool HasReplica(uint32_t node) {
    for (uint32_t k = 0; k < simulator_.trainers(); ++k) {
      const SimTrainer& trainer = simulator_.trainer(k);
      if (trainer.node().index() == node && !trainer.IsDone()) return true;
    }
    return false;
  }

  void ExpectHealed(const char* when) {
    SCOPED_TRACE(when);
    // Wait until everything has ended that was open before the mesh was settled.
    const absl::Duration calm = 3 * simulator_.options().run.round_deadline;
    const absl::Duration limit = simulator_.elapsed() + kHealingLimit;
    std::string unsettled = Unsettled();
    absl::Duration settled_at = simulator_.elapsed();
    while (!unsettled.empty() || simulator_.elapsed() < settled_at + calm) {
      ASSERT_LT(simulator_.elapsed(), limit) << unsettled << "; " << chaos_.history();
      simulator_.RunFor(kLook);
      unsettled = Unsettled();
      if (!unsettled.empty()) settled_at = simulator_.elapsed();
    }
    // In the other modes the weights change between publish and mix, so they may leave the hull.
    if (simulator_.options().run.mode == Mode::kLockstep) {
      for (uint32_t k = 0; k < simulator_.trainers(); ++k) simulator_.trainer(k).Scatter();
    }
    // The replicas that are ahead have reset their weights two rounds later. A replica that has
    // left may have been further.
    const auto& rounds = simulator_.ledger().rounds();
    const Round mixed = rounds.empty() ? Round{} : rounds.rbegin()->first;
    const Round first{std::max(NewestRounds().second, Value(mixed)) + 3};
    const Round last{Value(first) + kHealedRounds};
    patience_.Begin();
    ASSERT_TRUE(
        simulator_.RunUntil([&] { return NewestRounds().first > Value(last); }, kHealingLimit))
        << "it does not go on; " << chaos_.history();
    patience_.End();
    EXPECT_EQ(Unsettled(), "") << "it does not stay so; " << chaos_.history();
    ExpectFair(first, last);
  }

  // In lockstep each replica must be read once in a round. In the other modes patience_ checks that
  // each missing pull has a reason.
  void ExpectFair(Round first, Round last) {
    const RunConfig& run = simulator_.options().run;
    if (run.mode != Mode::kLockstep) return;
    const Ledger& ledger = simulator_.ledger();
    const std::vector<uint32_t> live = chaos_.live();
    const std::string unfair = HoldsTheDead(last) ? CheckAroundTheDead(ledger, live, first, last)
                                                  : CheckOneReader(ledger, live, first, last);
    ASSERT_EQ(unfair, "") << chaos_.history();
    if (HoldsTheDead(last)) return;
    const bool is_random = run.schedule != ScheduleKind::kExponential;
    EXPECT_EQ(contraction_->Add(ledger, live, first, last, is_random), "");
  }

  // Whether a view of `round` contains replicas that do not train. Schedules other than hash_cycle
  // keep the dead in the view, and replicas that were announced and died before their first round.
  bool HoldsTheDead(Round round) {
    if (simulator_.options().run.schedule == ScheduleKind::kHashCycle) return false;
    for (uint32_t k = 0; k < simulator_.nodes(); ++k) {
      const auto schedule = simulator_.node(k).core().ScheduleOf("run", round, SegmentId{0});
      if (schedule.ok() && schedule->assignments.size() > chaos_.live().size()) return true;
    }
    return false;
  }

  Contraction* const contraction_;
  Simulator simulator_;
  ResurrectionWatch resurrection_;
  Patience patience_;
  Chaos chaos_;
};

uint64_t RunOne(uint64_t seed, Contraction* contraction) {
  SCOPED_TRACE(testing::Message() << "WEIGHTMESH_SIM_SEED=" << seed);
  return SwarmOfOne(seed, contraction).Run();
}

TEST(Swarm, SurvivesAllFaultsAndHeals) {
  Contraction contraction;
  for (const uint64_t seed : Seeds()) RunOne(seed, &contraction);
  std::printf("contraction: %lu ratios\n", contraction.ratios());
  EXPECT_EQ(contraction.Check(), "");
}

TEST(Swarm, OneSeedGivesOneTrace) {
  Contraction contraction;
  for (uint64_t seed = 1; seed <= 4; ++seed) {
    EXPECT_EQ(RunOne(seed, &contraction), RunOne(seed, &contraction)) << seed;
  }
  EXPECT_NE(RunOne(1, &contraction), RunOne(2, &contraction));
}

}  // namespace
}  // namespace weightmesh::sim
