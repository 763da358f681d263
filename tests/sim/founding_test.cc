// The start of runs in virtual time. Many daemons start at once and in any order, and must agree on
// one view.
#include <gtest/gtest.h>

#include <algorithm>
#include <numeric>
#include <set>
#include <vector>

#include "absl/strings/str_cat.h"
#include "daemon/core/mesh/membership.h"
#include "tests/sim/check/one_reader.h"
#include "tests/sim/world/simulator.h"

namespace weightmesh::sim::founding_test {
namespace {

SimOptions Mesh(uint32_t nodes, uint64_t seed) {
  SimOptions options;
  options.seed = seed;
  options.nodes = nodes;
  options.segments = 2;
  options.run.replicas_min = 0;
  options.rounds = 20;
  options.start_timeout = absl::Seconds(30);
  return options;
}

bool AllSettled(Simulator& simulator) {
  for (uint32_t k = 0; k < simulator.trainers(); ++k) {
    const TrainerState state = simulator.trainer(k).state();
    if (state == TrainerState::kNew || state == TrainerState::kAttaching) return false;
  }
  return true;
}

// The number of founders of the run, as node `k` knows it.
size_t Founders(Simulator& simulator, uint32_t k) {
  for (const RunState& run : simulator.node(k).core().MakeSync().runs) {
    if (run.run_id == "run") return run.founders.size();
  }
  return 0;
}

// Expects that every node has the same view of the run.
void ExpectOneView(const Simulator& simulator, absl::string_view run_id) {
  const std::vector<uint64_t> digests = simulator.ViewDigests(run_id);
  const std::set<uint64_t> distinct(digests.begin(), digests.end());
  EXPECT_EQ(distinct.size(), 1u) << "seed " << simulator.options().seed;
  EXPECT_EQ(distinct.count(0), 0u) << "seed " << simulator.options().seed;
}

TEST(Founding, AllAtOnceEndWithOneView) {
  for (uint64_t seed = 1; seed <= 50; ++seed) {
    SimOptions options = Mesh(9, seed);
    options.attach_spread = absl::Milliseconds(seed % 3 == 0 ? 0 : 2 * seed);
    options.control_jitter = absl::Milliseconds(seed % 4);
    Simulator simulator(options);
    simulator.StartAll();
    ASSERT_TRUE(simulator.RunUntil([&] { return AllSettled(simulator); }, absl::Seconds(40)));
    ExpectOneView(simulator, "run");
    ASSERT_TRUE(simulator.RunToEnd());
    EXPECT_EQ(simulator.Audit(), "");
    EXPECT_EQ(simulator.ledger().Count(Outcome::kArrived), 20u * 9 * 2) << "seed " << seed;
  }
}

// It takes long to register tens of GB. The daemon of this replica has another replica, which must
// go on training.
TEST(Founding, SlowMemoryRegistrationDelaysOnlyItsOwnRun) {
  SimOptions options = Mesh(4, 1);
  options.rounds = 200;
  options.registration = {absl::Seconds(20)};
  options.spare_rows = 4;
  Simulator simulator(options);
  std::vector<SimTrainer*> others;
  simulator.StartAll();
  for (uint32_t node = 0; node < 4; ++node) {
    others.push_back(&simulator.AddTrainer(node, node + 4, [](TrainerOptions* trainer) {
      trainer->run_id = "other";
      trainer->rounds = 200;
    }));
    others.back()->Start();
  }
  simulator.RunFor(absl::Seconds(19));
  for (uint32_t k = 0; k < 4; ++k) {
    EXPECT_EQ(simulator.trainer(k).state(), TrainerState::kAttaching);
    EXPECT_EQ(others[k]->state(), TrainerState::kLeft);
  }
  ASSERT_TRUE(simulator.RunToEnd());
  EXPECT_EQ(Founders(simulator, 0), 4u);
  EXPECT_EQ(simulator.Audit(), "");
}

// Links and messages take as long as many rounds. A replica that starts early must not take the
// others for dead.
TEST(Founding, AReplicaThatStartsLaterLosesNothing) {
  for (uint64_t seed = 1; seed <= 50; ++seed) {
    SimOptions options = Mesh(6, seed);
    options.control_delay = absl::Milliseconds(1);
    options.control_jitter = absl::Milliseconds(40);
    options.step = absl::Milliseconds(1);
    Simulator simulator(options);
    simulator.StartAll();
    ASSERT_TRUE(simulator.RunToEnd()) << "seed " << seed;
    EXPECT_EQ(simulator.Audit(), "");
    EXPECT_EQ(simulator.ledger().Count(Outcome::kArrived), 20u * 6 * 2) << "seed " << seed;
    for (const auto& [round, record] : simulator.ledger().rounds()) {
      for (uint32_t reads : record.reads) {
        ASSERT_EQ(reads, 1u) << "seed " << seed << ", round " << Value(round);
      }
    }
  }
}

// Two jobs with three trainers each use one run_id and the same settings. In whatever order and
// place they start, no run may contain trainers of both jobs.
TEST(Founding, TwoJobsUnderOneRunIdAreNeverOneRun) {
  for (uint64_t seed = 1; seed <= 200; ++seed) {
    SimOptions options = Mesh(6, seed);
    options.replicas_per_node = 0;
    options.spare_rows = 6;
    options.run.replicas_min = options.run.replicas_max = 3;
    options.control_jitter = absl::Milliseconds(seed % 5 * 10);
    Simulator simulator(options);
    simulator.StartNodes();
    simulator.RunFor(absl::Seconds(2));
    const bool same_names = seed % 2 == 0;
    for (uint32_t k = 0; k < 6; ++k) {
      const uint32_t node = seed % 3 == 0 ? k / 3 : k;
      simulator.AddTrainer(node, k, [&](TrainerOptions* trainer) {
        trainer->name = absl::StrCat("rank", same_names ? k % 3 : k);
      });
    }
    for (uint32_t step = 0; step < 6; ++step) {
      simulator.trainer((step * 5 + static_cast<uint32_t>(seed)) % 6).Start();
      simulator.RunFor(absl::Milliseconds(seed % 7 * 20));
    }
    ASSERT_TRUE(simulator.RunUntil([&] { return AllSettled(simulator); }, absl::Seconds(40)));
    std::set<uint32_t> jobs;  // the jobs with trainers in the run
    for (uint32_t k = 0; k < 6; ++k) {
      const SimTrainer& trainer = simulator.trainer(k);
      if (trainer.state() == TrainerState::kRefused) {
        EXPECT_NE(trainer.refusal_message().find("run run"), std::string::npos)
            << trainer.refusal_message();
      } else {
        jobs.insert(k / 3);
      }
    }
    EXPECT_LE(jobs.size(), 1u) << "seed " << seed;
  }
}

TEST(Founding, AJobOfGivenSizeStarts) {
  SimOptions options = Mesh(5, 1);
  options.run.replicas_min = options.run.replicas_max = 5;
  Simulator simulator(options);
  simulator.StartAll();
  ASSERT_TRUE(simulator.RunToEnd());
  EXPECT_EQ(simulator.Audit(), "");
  EXPECT_EQ(simulator.ledger().Count(Outcome::kArrived), 20u * 5 * 2);
}

// More trainers come than replicas_min. Those that come in time are founders, and the others are
// refused.
TEST(Founding, MoreThanNeededEndWithOneView) {
  for (uint64_t seed = 1; seed <= 100; ++seed) {
    SimOptions options = Mesh(9, seed);
    options.run.replicas_min = 4;
    options.attach_spread = absl::Milliseconds(seed % 7 * 5);
    options.control_jitter = absl::Milliseconds(seed % 5 * 10);
    Simulator simulator(options);
    simulator.StartNodes();
    if (seed % 2 == 0) simulator.RunFor(absl::Seconds(2));
    simulator.AttachAll();
    ASSERT_TRUE(simulator.RunUntil([&] { return AllSettled(simulator); }, absl::Seconds(40)));
    simulator.RunFor(absl::Milliseconds(500));
    ExpectOneView(simulator, "run");
    uint32_t founders = 0;
    for (uint32_t k = 0; k < 9; ++k) {
      const SimTrainer& trainer = simulator.trainer(k);
      if (trainer.state() == TrainerState::kRefused) {
        EXPECT_EQ(trainer.refusal(), attach::ReplyCode::kTooLate);
      } else {
        ++founders;
      }
    }
    EXPECT_GE(founders, 4u);
    ASSERT_TRUE(simulator.RunToEnd());
    EXPECT_EQ(simulator.Audit(), "");
    EXPECT_EQ(simulator.ledger().Count(Outcome::kArrived), 20u * founders * 2) << "seed " << seed;
  }
}

// Daemons without a trainer hear of the run, but do not affect when it starts.
TEST(Founding, NodesWithoutReplicasDoNotAffectTheStart) {
  for (uint64_t seed = 1; seed <= 50; ++seed) {
    SimOptions options = Mesh(12, seed);
    options.run.replicas_min = 2;
    options.control_jitter = absl::Milliseconds(seed % 9);
    Simulator simulator(options);
    for (uint32_t k = 0; k < 12; ++k) simulator.node(k).Start();
    simulator.RunFor(absl::Seconds(2));
    for (uint32_t k = 0; k < 5; ++k) {
      simulator.RunFor(absl::Milliseconds(seed % 3));
      simulator.trainer(k).Start();
    }
    // Daemons without a replica learn the newest round by the regular syncs.
    simulator.RunFor(2 * SyncSpacing(options.sync_interval, 11));
    ExpectOneView(simulator, "run");
    EXPECT_EQ(simulator.Audit(), "");
  }
}

// Both halves of a split mesh have replicas_min trainers, so there are two runs with one name until
// the halves meet. Rarely this also happens without a split, if more than replicas_min trainers
// come at nearly the same time.
TEST(Founding, RunsThatWereStartedInSeparateHalvesBecomeOne) {
  constexpr uint32_t kReplicas = 6;
  for (uint64_t seed = 1; seed <= 10; ++seed) {
    SimOptions options = Mesh(kReplicas, seed);
    options.run.replicas_min = kReplicas / 2;
    options.rounds = 600;
    Simulator simulator(options);
    simulator.StartNodes();
    simulator.RunFor(absl::Seconds(2));
    simulator.Part([](uint32_t a, uint32_t b) { return a % 2 != b % 2; });
    simulator.AttachAll();
    ASSERT_TRUE(simulator.RunUntil([&] { return AllSettled(simulator); }, absl::Seconds(5)));
    simulator.RunFor(absl::Milliseconds(500));
    for (uint32_t k = 0; k < kReplicas; ++k) {
      ASSERT_EQ(simulator.trainer(k).state(), TrainerState::kTraining);
      ASSERT_EQ(Founders(simulator, k), kReplicas / 2);
    }
    simulator.Part(nullptr);
    const auto all_view_all = [&] {
      for (uint32_t k = 0; k < kReplicas; ++k) {
        const auto schedule = simulator.node(k).core().ScheduleOf("run", kNoRound, SegmentId{0});
        if (!schedule.ok() || schedule->assignments.size() != kReplicas) return false;
      }
      return true;
    };
    ASSERT_TRUE(simulator.RunUntil(all_view_all, absl::Seconds(3)));
    ExpectOneView(simulator, "run");
    simulator.RunFor(absl::Seconds(1));  // time for links, and for equal round numbers
    const Round from = Next(simulator.trainer(0).newest_round());
    ASSERT_TRUE(simulator.RunToEnd());
    std::vector<uint32_t> rows(kReplicas);
    std::iota(rows.begin(), rows.end(), 0);
    EXPECT_EQ(CheckOneReader(simulator.ledger(), rows, from, Round{Value(from) + 100}), "");
    EXPECT_EQ(simulator.Audit(), "");
    // Both sides know that the run has ended, so its name can be used again.
    simulator.RunFor(absl::Seconds(3));
    for (uint32_t k = 0; k < kReplicas; ++k) {
      const auto renamed = [k](TrainerOptions* o) { o->name = absl::StrCat("replica ", k); };
      simulator.AddTrainer(k, k, renamed).Start();
    }
    ASSERT_TRUE(simulator.RunUntil([&] { return AllSettled(simulator); }, absl::Seconds(5)));
    for (uint32_t k = kReplicas; k < simulator.trainers(); ++k) {
      EXPECT_EQ(simulator.trainer(k).state(), TrainerState::kTraining)
          << simulator.trainer(k).refusal_message();
    }
  }
}

TEST(Founding, LostMessagesOnlyDelayTheStart) {
  for (uint64_t seed = 1; seed <= 30; ++seed) {
    SimOptions options = Mesh(6, seed);
    options.control_loss = 0.1;
    Simulator simulator(options);
    simulator.StartAll();
    ASSERT_TRUE(simulator.RunUntil([&] { return AllSettled(simulator); }, absl::Seconds(40)))
        << "seed " << seed;
    ASSERT_TRUE(simulator.RunToEnd());  // views differ while replicas leave
    simulator.RunFor(absl::Seconds(5));
    ExpectOneView(simulator, "run");
    for (uint32_t k = 0; k < 6; ++k) {
      EXPECT_EQ(simulator.trainer(k).refusal(), attach::ReplyCode::kOk)
          << simulator.trainer(k).refusal_message();
    }
    EXPECT_EQ(simulator.Audit(), "");
  }
}

TEST(Founding, IfTwoRunConfigsCompeteOneWinsEverywhere) {
  for (uint64_t seed = 1; seed <= 50; ++seed) {
    SimOptions options = Mesh(8, seed);
    options.run.replicas_min = 4;
    options.control_jitter = absl::Milliseconds(seed % 4);
    Simulator simulator(options);
    for (uint32_t k = 0; k < 8; ++k) simulator.node(k).Start();
    if (seed % 2 == 0) simulator.RunFor(absl::Seconds(2));
    for (uint32_t k = 0; k < 8; ++k) {
      SimTrainer& trainer = simulator.AddTrainer(k, k, [&](TrainerOptions* trainer_options) {
        trainer_options->founding.config.seed = k < 4 ? 1 : 2;
      });
      trainer.Start();
    }
    simulator.RunFor(absl::Seconds(8));
    std::set<uint32_t> winners;
    for (uint32_t k = 8; k < 16; ++k) {
      const SimTrainer& trainer = simulator.trainer(k);
      if (trainer.state() == TrainerState::kRefused) {
        EXPECT_EQ(trainer.refusal(), attach::ReplyCode::kMismatch);
        EXPECT_NE(trainer.refusal_message().find("RunConfig.seed"), std::string::npos)
            << trainer.refusal_message();
      } else {
        EXPECT_EQ(trainer.state(), TrainerState::kLeft) << "seed " << seed << " trainer " << k;
        winners.insert(k < 12 ? 1 : 2);
      }
    }
    EXPECT_EQ(winners.size(), 1u) << "seed " << seed;
    EXPECT_EQ(simulator.Audit(), "");
  }
}

TEST(Founding, IfTwoNodesHaveOneReplicaNameOneOfThemRefusesIt) {
  for (uint64_t seed = 1; seed <= 20; ++seed) {
    SimOptions options = Mesh(3, seed);
    options.run.replicas_min = 3;
    Simulator simulator(options);
    simulator.StartAll();
    SimTrainer& twin =
        simulator.AddTrainer(2, 0, [](TrainerOptions* trainer) { trainer->name = "replica 0"; });
    twin.Start();
    ASSERT_TRUE(simulator.RunToEnd()) << "seed " << seed;
    const SimTrainer& first = simulator.trainer(0);
    EXPECT_EQ((first.state() == TrainerState::kLeft) + (twin.state() == TrainerState::kLeft), 1);
    const SimTrainer& refused = first.state() == TrainerState::kLeft ? twin : first;
    EXPECT_EQ(refused.refusal(), attach::ReplyCode::kNameInUse) << refused.refusal_message();
    EXPECT_EQ(simulator.Audit(), "");
  }
}

TEST(Founding, ALateAttachIsRefused) {
  SimOptions options = Mesh(3, 1);
  options.rounds = 100;
  Simulator simulator(options);
  simulator.StartAll();
  ASSERT_TRUE(simulator.RunUntil([&] { return AllSettled(simulator); }, absl::Seconds(10)));
  SimTrainer& late = simulator.AddTrainer(1, 0, nullptr);
  late.Start();
  ASSERT_TRUE(simulator.RunToEnd());
  EXPECT_EQ(late.refusal(), attach::ReplyCode::kTooLate);
  EXPECT_NE(late.refusal_message().find("3 replicas"), std::string::npos) << late.refusal_message();
  EXPECT_EQ(simulator.Audit(), "");
}

TEST(Founding, AFailedStartNamesWhatIsMissing) {
  SimOptions options = Mesh(3, 1);
  options.run.replicas_min = 4;
  options.start_timeout = absl::Milliseconds(2345);
  Simulator simulator(options);
  simulator.StartAll();
  ASSERT_TRUE(simulator.RunToEnd());
  EXPECT_LT(simulator.elapsed(), absl::Seconds(3));
  for (uint32_t k = 0; k < 3; ++k) {
    const SimTrainer& trainer = simulator.trainer(k);
    EXPECT_EQ(trainer.refusal(), attach::ReplyCode::kStartTimeout);
    EXPECT_NE(trainer.refusal_message().find("of 4 replicas"), std::string::npos)
        << trainer.refusal_message();
  }
  EXPECT_EQ(simulator.Audit(), "");
}

// Before the start the daemon of a founder is replaced by one with another state directory.
TEST(Founding, ADaemonThatDiesBeforeTheStartIsNotWaitedFor) {
  SimOptions options = Mesh(4, 1);
  options.run.replicas_min = 3;
  Simulator simulator(options);
  for (uint32_t k = 0; k < 4; ++k) simulator.node(k).Start();
  simulator.RunFor(absl::Seconds(2));
  simulator.trainer(0).Start();
  simulator.trainer(1).Start();
  simulator.RunFor(absl::Seconds(1));
  simulator.node(1).Kill();
  simulator.RunFor(absl::Milliseconds(100));
  simulator.trainer(2).Start();
  simulator.trainer(3).Start();
  simulator.RunFor(absl::Seconds(12));
  for (uint32_t k : {0u, 2u, 3u}) {
    EXPECT_EQ(simulator.trainer(k).state(), TrainerState::kLeft) << simulator.trainer(k).progress();
  }
  EXPECT_EQ(simulator.Audit(), "");
}

TEST(Founding, AHundredNodes) {
  SimOptions options = Mesh(100, 1);
  options.rounds = 3;
  options.seeds = 3;
  Simulator simulator(options);
  simulator.StartAll();
  ASSERT_TRUE(simulator.RunToEnd());
  EXPECT_EQ(simulator.Audit(), "");
}

}  // namespace
}  // namespace weightmesh::sim::founding_test
