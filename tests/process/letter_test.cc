// The example trainer in a mesh where trainers and daemons come and go. A trainer that joins goes
// on from the current round of the run, with that round's learning rate. A trainer whose daemon is
// drained ends with the weights that it has, unless it is told to outlive that.
#include <google/protobuf/struct.pb.h>
#include <google/protobuf/util/json_util.h>
#include <gtest/gtest.h>
#include <signal.h>

#include <memory>
#include <string>
#include <thread>
#include <vector>
#include <weightmesh/weightmesh.hpp>

#include "client/examples/learner.h"
#include "client/examples/weights_file.h"
#include "tests/examples/letter_data.h"
#include "tests/process/testing/mesh.h"

namespace weightmesh::letter_test {
namespace {

// More rounds than are ever trained: a trainer ends when its daemon is drained.
constexpr int kRounds = 1'000'000;
// During warm-up the learning rate grows by this in each round.
constexpr double kRatePerRound = 8 / (0.4 * kRounds);

class Letter : public ::testing::Test {
 protected:
  std::unique_ptr<Child> Start(int k, std::vector<std::string> more = {}, int rounds = kRounds) {
    std::vector<std::string> arguments = {kLetterTrainer,
                                          "--socket=" + mesh_.socket(k),
                                          "--replicas=2",
                                          "--replica=" + std::to_string(k),
                                          "--rounds=" + std::to_string(rounds),
                                          "--report-every=1",
                                          "--round-deadline-ms=60000",
                                          "--pace-ms=10",
                                          "--result=" + ResultFile(k)};
    arguments.insert(arguments.end(), more.begin(), more.end());
    return std::make_unique<Child>(std::move(arguments), mesh_.Folder() + "/letter.log");
  }
  std::string ResultFile(int k) const { return mesh_.Folder() + "/" + std::to_string(k) + ".json"; }

  v1::ReplicaStats Stats(int k) const {
    const v1::Stats stats = mesh_.Stats(k, "letter");
    return stats.replicas_size() == 0 ? v1::ReplicaStats() : stats.replicas(0);
  }
  bool AwaitRounds(int k, uint64_t more) const {
    uint64_t from = 0;  // stays 0 until the replica has published
    const auto trained = [&] {
      const v1::ReplicaStats stats = Stats(k);
      if (stats.state() != v1::REPLICA_STATE_ACTIVE) return false;
      if (from == 0) from = stats.round();
      return from > 0 && stats.round() >= from + more;
    };
    return Await(trained);
  }
  double LearningRate(int k) const {
    const v1::ReplicaStats stats = Stats(k);
    for (const v1::Scalar& scalar : stats.scalars()) {
      if (scalar.name() == "learning_rate") return scalar.value();
    }
    return 0;
  }

  // The result file of trainer k.
  google::protobuf::Struct Result(int k) const {
    const std::string text = ReadFile(ResultFile(k));
    google::protobuf::Struct result;
    EXPECT_TRUE(google::protobuf::util::JsonStringToMessage(text, &result).ok()) << text;
    return result;
  }
  // Drains daemon k, and returns the result file of its trainer.
  google::protobuf::Struct Drain(int k, Child* trainer) {
    EXPECT_EQ(mesh_.Kill(k, SIGTERM), 0);
    EXPECT_EQ(trainer->Wait(), 0);
    return Result(k);
  }
  // Drains and restarts one daemon after the other, as Kubernetes updates a DaemonSet.
  void ExpectToOutliveAnUpdate(const std::string& mode) {
    const auto one = Start(0, {"--outlive-drain", mode});
    const auto other = Start(1, {"--outlive-drain", mode});
    for (int k : {0, 1}) {
      ASSERT_TRUE(AwaitRounds(k, 20));
      EXPECT_EQ(mesh_.Kill(k, SIGTERM), 0);
      mesh_.Restart(k);
      ASSERT_TRUE(Await([&] { return CountOf(Stats(k), v1::OUTCOME_ARRIVED); }));
    }
  }
  static double Number(const google::protobuf::Struct& result, const std::string& key) {
    return result.fields().at(key).number_value();
  }
  static bool Bool(const google::protobuf::Struct& result, const std::string& key) {
    return result.fields().at(key).bool_value();
  }

  DaemonMesh mesh_{2};
};

TEST_F(Letter, TrainersThatCountStepsGoOnTogetherAfterAllDaemonsWereGone) {
  const auto first = Start(0, {"--count-steps"});
  auto second = Start(1, {"--count-steps"});
  ASSERT_TRUE(AwaitRounds(1, 200));
  for (int k : {0, 1}) mesh_.Kill(k);
  for (int k : {0, 1}) mesh_.Restart(k);
  ASSERT_TRUE(Await([&] { return CountOf(Stats(1), v1::OUTCOME_ARRIVED); }));
  ASSERT_TRUE(AwaitRounds(0, 5));
  EXPECT_GT(LearningRate(0), 200 * kRatePerRound);

  second.reset();
  second = Start(1, {"--count-steps"});
  ASSERT_TRUE(AwaitRounds(0, 20) && AwaitRounds(1, 20));
  EXPECT_GT(Number(Drain(1, second.get()), "first_round"), 200);
}

TEST_F(Letter, ATrainerThatJoinsGoesOnFromTheRoundOfTheRun) {
  const auto stays = Start(0);
  auto comes = Start(1);
  ASSERT_TRUE(AwaitRounds(1, 20));
  comes->Signal(SIGKILL);
  comes->Wait();
  const uint64_t killed_at = Stats(1).round();
  comes = Start(1, {"--join"});
  ASSERT_TRUE(AwaitRounds(1, 20));
  const double rate = LearningRate(1);

  const google::protobuf::Struct result = Drain(1, comes.get());
  EXPECT_TRUE(Bool(result, "drained"));
  EXPECT_FALSE(Bool(result, "alone"));
  EXPECT_EQ(Number(result, "rejoins"), 0);
  const double first = Number(result, "first_round");
  EXPECT_GT(first, killed_at);
  EXPECT_GE(rate, kRatePerRound * first);
  const auto& reports = result.fields().at("losses").list_value();
  ASSERT_GT(reports.values_size(), 1);
  EXPECT_EQ(Number(reports.values(0).struct_value(), "round"), first);
  const int last = reports.values_size() - 1;
  EXPECT_GE(Number(reports.values(last).struct_value(), "round"), first + 19);
}

// As Kubernetes replaces a pod.
TEST_F(Letter, ATrainerThatIsStartedAgainWithTheSameOptionsJoins) {
  const auto stays = Start(0);
  auto comes = Start(1);
  ASSERT_TRUE(AwaitRounds(1, 20));
  comes->Signal(SIGKILL);
  comes->Wait();
  const uint64_t killed_at = Stats(1).round();
  comes = Start(1);
  ASSERT_TRUE(AwaitRounds(1, 20));
  EXPECT_GT(Number(Drain(1, comes.get()), "first_round"), killed_at);
}

TEST_F(Letter, ATrainerJoinsAgainWhenItsDaemonIsBack) {
  const auto stays = Start(0);
  const auto comes = Start(1);
  ASSERT_TRUE(AwaitRounds(1, 20));
  mesh_.Kill(1);
  const uint64_t killed_at = Stats(0).round();
  ASSERT_TRUE(AwaitRounds(0, 20)) << "the other goes on";
  mesh_.Restart(1);
  ASSERT_TRUE(AwaitRounds(1, 20));
  // The trainer has trained alone at its own pace, and now has the round number of the run again.
  const uint64_t before = Stats(1).round();
  ASSERT_TRUE(AwaitRounds(1, 2));
  const double rate = LearningRate(1);
  EXPECT_GE(rate, kRatePerRound * static_cast<double>(before));
  EXPECT_LE(rate, kRatePerRound * static_cast<double>(Stats(1).round() + 1));

  const google::protobuf::Struct result = Drain(1, comes.get());
  EXPECT_TRUE(Bool(result, "drained"));
  EXPECT_FALSE(Bool(result, "alone")) << "not at the end";
  EXPECT_EQ(Number(result, "rejoins"), 1);
  EXPECT_GT(Number(result, "rounds_alone"), 0);
  EXPECT_EQ(Number(result, "first_round"), 1);
  EXPECT_GT(before, killed_at);
}

TEST_F(Letter, TrainersCanOutliveAnUpdateOfTheDaemons) { ExpectToOutliveAnUpdate("--count-steps"); }

TEST_F(Letter, TrainersWithLocalStepsCanOutliveIt) {
  ExpectToOutliveAnUpdate("--local-steps=auto");
}

TEST_F(Letter, ReplicasThatAgreeEndWithOneModel) {
  const auto one = Start(0, {"--consensus=1e-9"}, /*rounds=*/30);
  const auto other = Start(1, {"--consensus=1e-9"}, /*rounds=*/30);
  EXPECT_EQ(one->Wait(), 0);
  EXPECT_EQ(other->Wait(), 0);
  for (int k : {0, 1}) {
    EXPECT_TRUE(Bool(Result(k), "agreed")) << "replica " << k;
    EXPECT_GT(Number(Result(k), "agreement_rounds"), 0);
    EXPECT_LE(Number(Result(k), "consensus_distance"), 1e-9);
  }
  EXPECT_EQ(Number(Result(0), "accuracy"), Number(Result(1), "accuracy"));
}

TEST_F(Letter, InInt8ItLearnsAsWellAsInFp32) {
  constexpr int kRoundsOfBoth = 150;
  double accuracy[2];
  for (const std::string wire : {"fp32", "int8"}) {
    const std::vector<std::string> more = {"--wire=" + wire, "--run-id=" + wire,
                                           "--consensus=1e-3"};
    const auto one = Start(0, more, kRoundsOfBoth);
    const auto other = Start(1, more, kRoundsOfBoth);
    EXPECT_EQ(one->Wait(), 0);
    EXPECT_EQ(other->Wait(), 0);
    EXPECT_TRUE(Bool(Result(0), "agreed")) << wire;
    accuracy[wire == "int8"] = Number(Result(0), "accuracy");
  }
  std::printf("accuracy with fp32 %.4f, with int8 %.4f\n", accuracy[0], accuracy[1]);
  EXPECT_GT(accuracy[0], 0.7);
  EXPECT_NEAR(accuracy[1], accuracy[0], 0.03);
}

TEST_F(Letter, TheExitCodeShowsThatThereIsNoRunToJoin) {
  EXPECT_EQ(Start(0, {"--join", "--start-timeout-ms=300"})->Wait(), 3);
}

constexpr size_t kGroups = 8;
constexpr size_t kWorkersInAGroup = 8;
constexpr size_t kGroupRounds = 6;

// One replica with one thread and one model. It steps with the mean gradient of the group's
// batches.
std::vector<float> TrainOnAveragedGradients(size_t group, const std::string& socket) {
  std::vector<letter::Learner> shards;
  for (size_t k = 0; k < kWorkersInAGroup; ++k) {
    shards.emplace_back(&letter::Letter().train, group * kWorkersInAGroup + k,
                        kGroups * kWorkersInAGroup, /*seed=*/1);
  }
  letter::Learner learner = shards.front();
  const std::span<float> weights = learner.model().parameters();
  const std::vector<Tensor> tensors = {{"all", {weights.size()}, weights.data()}};
  Options options;
  options.socket_path = socket;
  options.run_id = "letter";
  options.replica_name = "replica-" + std::to_string(group);
  options.replicas_min = kGroups;
  options.seed = 1;
  options.round_deadline_ms = 60'000;
  Replica replica(options, tensors);
  for (size_t round = 0; round < kGroupRounds; ++round) {
    std::vector<float> sum(weights.size());
    for (letter::Learner& shard : shards) {
      std::copy(weights.begin(), weights.end(), shard.model().parameters().begin());
      shard.ComputeGradient();
      for (size_t i = 0; i < sum.size(); ++i) sum[i] += shard.gradient()[i];
    }
    for (size_t i = 0; i < sum.size(); ++i) learner.gradient()[i] = sum[i] / kWorkersInAGroup;
    learner.Step(letter::LearningRate(8, round, kGroupRounds));
    replica.Exchange(tensors);
  }
  replica.Leave();
  return {weights.begin(), weights.end()};
}

TEST_F(Letter, SixtyFourWorkersInEightGroupsEqualEightReplicasOnTheAveragedGradients) {
  DaemonMesh other_mesh(1);  // both runs have one name, and so one schedule
  const auto weights_file = [this](size_t k) {
    return absl::StrCat(mesh_.Folder(), "/weights", k);
  };
  std::vector<std::unique_ptr<Child>> groups;
  for (size_t k = 0; k < kGroups; ++k) {
    groups.push_back(std::make_unique<Child>(
        std::vector<std::string>{
            kLetterTrainer, "--socket=" + mesh_.socket(k % 2), absl::StrCat("--replicas=", kGroups),
            absl::StrCat("--replica=", k), absl::StrCat("--workers=", kWorkersInAGroup),
            absl::StrCat("--rounds=", kGroupRounds), "--round-deadline-ms=60000",
            "--weights=" + weights_file(k)},
        mesh_.Folder() + "/letter.log"));
  }
  std::vector<std::vector<float>> expected(kGroups);
  std::vector<std::thread> replicas;
  for (size_t k = 0; k < kGroups; ++k) {
    replicas.emplace_back(
        [&, k] { expected[k] = TrainOnAveragedGradients(k, other_mesh.socket(0)); });
  }
  for (std::thread& replica : replicas) replica.join();
  EXPECT_NE(expected[0], expected[1]);
  for (size_t k = 0; k < kGroups; ++k) {
    ASSERT_EQ(groups[k]->Wait(), 0);
    EXPECT_TRUE(letter::ReadWeights(weights_file(k)) == expected[k]) << "group " << k;
  }
}

}  // namespace
}  // namespace weightmesh::letter_test
