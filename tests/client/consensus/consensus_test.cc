// weightmesh_consensus with a fake daemon: the commands that it posts, when it stops, and its
// errors.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <atomic>
#include <bit>
#include <cmath>
#include <limits>
#include <string>
#include <utility>
#include <vector>

#include "client/include/weightmesh/weightmesh.h"
#include "proto/exact_mean.h"
#include "tests/client/fake_daemon.h"
#include "tests/client/test_model.h"

namespace weightmesh::client::consensus_test {
namespace {

using control_page::Command;
using control_page::CommandKind;

constexpr uint32_t kSegments = 3;
constexpr double kEpsilon = 0.25;

class ConsensusTest : public testing::TestWithParam<weightmesh_mode> {
 protected:
  ConsensusTest() : model_({300, 5, 201}, 1), peer_(SeededValues(model_.Parameters(), 77)) {
    daemon_.on_collect = [this](uint64_t round) {
      // Read this first: it makes the test's earlier writes visible.
      const bool settles = round == settled_in_;
      if (round == dies_in_) {
        daemon_.HangUp();
        return false;
      }
      for (uint32_t k = 0; k < kSegments; ++k) daemon_.Deliver(k, round % 2, round, 5, peer_);
      if (corrupt_tree_ != 0) {
        daemon_.inbox(round % 2)[daemon_.layout().segments[1].offset] ^= std::byte{1};
        daemon_.page().agreed_at = round;
        daemon_.page().tree_delivery = corrupt_tree_.load();
      }
      if (settles) {
        daemon_.page().agreed_distance_bits = std::bit_cast<uint64_t>(distance_.load());
        daemon_.page().agreed_at = agreed_at_.load();
      }
      if (round != hangs_in_) return true;
      daemon_.page().collect_wait_us = 2000;
      daemon_.RingTrainer();
      return false;
    };
    daemon_.on_command = [this](const Command& command) {
      if (static_cast<CommandKind>(command.kind) == CommandKind::kPullAgain) Repeat(command.round);
    };
    weightmesh_options options = WEIGHTMESH_INIT(weightmesh_options);
    options.socket_path = daemon_.socket_path().c_str();
    options.run_id = "run";
    options.segments = kSegments;
    options.mode = GetParam();
    EXPECT_EQ(weightmesh_attach(&options, model_.described.data(), WeightsOf(model_.Pointers()),
                                &handle_),
              WEIGHTMESH_OK);
  }
  ~ConsensusTest() override { weightmesh_detach(handle_); }

  bool IsLockstep() const { return GetParam() == WEIGHTMESH_LOCKSTEP; }
  weightmesh_status Train() {
    const auto call = IsLockstep() ? weightmesh_exchange : weightmesh_step;
    return call(handle_, WeightsOf(model_.Pointers()), nullptr);
  }
  weightmesh_status Agree(double epsilon = kEpsilon, uint64_t timeout_ms = 60'000) {
    result_ = WEIGHTMESH_INIT(weightmesh_agreement);
    return weightmesh_consensus(handle_, WeightsOf(model_.Pointers()), epsilon, timeout_ms,
                                &result_);
  }
  // While `round` is collected, the daemon announces that all stop after round `stop`.
  void Settle(uint64_t round, uint64_t stop, double distance = 0.125) {
    distance_ = distance;
    agreed_at_ = stop;
    settled_in_ = round;
  }
  // On the daemon's thread: delivers a step of the tree once more, this time whole.
  void Repeat(uint64_t round) {
    for (uint32_t k = 0; k < kSegments; ++k) {
      told_outcomes_[k] = daemon_.mixed(k).outcome;
      daemon_.Deliver(k, round % 2, round, 5, peer_);
    }
    TreeDelivery delivery = TreeDeliveryOfWord(corrupt_tree_);
    --delivery.repeats_left;
    daemon_.page().tree_delivery = TreeDeliveryWord(delivery);
    daemon_.RingTrainer();
  }
  std::string message() const { return weightmesh_message(handle_); }
  std::vector<Command> Wishes() {
    std::vector<Command> wishes = daemon_.Commands();
    std::erase_if(wishes, [](const Command& command) {
      return static_cast<CommandKind>(command.kind) != CommandKind::kAgree;
    });
    return wishes;
  }

  TestModel model_;
  std::vector<float> peer_;
  std::atomic<uint64_t> settled_in_ = 0;
  std::atomic<uint64_t> agreed_at_ = 0;
  std::atomic<double> distance_ = 0;
  std::atomic<uint64_t> dies_in_ = 0;
  std::atomic<uint64_t> hangs_in_ = 0;
  std::atomic<uint64_t> corrupt_tree_ = 0;  // a step of the tree whose first pull is corrupt
  std::atomic<uint32_t> told_outcomes_[kSegments] = {};  // with the wish to pull again
  weightmesh_handle* handle_ = nullptr;
  weightmesh_agreement result_ = WEIGHTMESH_INIT(weightmesh_agreement);
  FakeDaemon daemon_;  // declared last, because its thread uses the members above
};
INSTANTIATE_TEST_SUITE_P(Modes, ConsensusTest,
                         testing::Values(WEIGHTMESH_LOCKSTEP, WEIGHTMESH_OVERLAP,
                                         WEIGHTMESH_ASYNC));

TEST_P(ConsensusTest, PullsACorruptSegmentOfTheTreeAgainBeforeItMixes) {
  std::vector<float> mean = model_.Flat();
  for (size_t k = 0; k < mean.size(); ++k) mean[k] = (mean[k] + peer_[k]) / 2;
  corrupt_tree_ = TreeDeliveryWord({.copies = false, .repeats_left = 2});
  ASSERT_EQ(Agree(), WEIGHTMESH_OK) << message();
  EXPECT_EQ(told_outcomes_[0], WEIGHTMESH_ARRIVED);
  EXPECT_EQ(told_outcomes_[1], WEIGHTMESH_CORRUPT);
  EXPECT_EQ(told_outcomes_[2], WEIGHTMESH_ARRIVED);
  EXPECT_THAT(model_.Flat(), testing::Pointwise(testing::FloatNear(1e-6F), mean)) << "mixed once";
}

TEST_P(ConsensusTest, CopiesTheResultOfTheTreeWholeAfterACorruptPull) {
  corrupt_tree_ = TreeDeliveryWord({.copies = true, .repeats_left = 2});
  ASSERT_EQ(Agree(), WEIGHTMESH_OK) << message();
  EXPECT_EQ(model_.Flat(), peer_);
}

TEST_P(ConsensusTest, ItExchangesUntilTheAgreedRound) {
  ASSERT_EQ(Train(), WEIGHTMESH_OK);
  const std::vector<float> before = model_.Flat();
  Settle(3, 5);
  EXPECT_EQ(Agree(), WEIGHTMESH_OK) << message();
  EXPECT_EQ(result_.rounds, 4u) << "2 to 5";
  EXPECT_EQ(result_.last_round, 5u);
  EXPECT_EQ(result_.replicas, 3u);
  EXPECT_EQ(result_.consensus_distance, 0.125);
  EXPECT_NE(model_.Flat(), before) << "it mixes";
  const std::vector<Command> wishes = Wishes();
  ASSERT_EQ(wishes.size(), 4u);
  for (size_t k = 0; k < wishes.size(); ++k) {
    EXPECT_EQ(wishes[k].round, 2 + k);
    EXPECT_EQ(wishes[k].slot, k == 0 ? 1u : 0u);
    EXPECT_EQ(std::bit_cast<double>(wishes[k].distance_bits), kEpsilon);
  }
}

TEST_P(ConsensusTest, ValuesThatAreNotFiniteBecomeThePeers) {
  model_.Pointers()[0][7] = std::numeric_limits<float>::quiet_NaN();
  model_.Pointers()[2][200] = std::numeric_limits<float>::infinity();
  Settle(1, 2);
  EXPECT_EQ(Agree(), WEIGHTMESH_OK) << message();
  EXPECT_EQ(result_.rejoined, 1u);
  for (const float weight : model_.Flat()) ASSERT_TRUE(std::isfinite(weight));
  ASSERT_EQ(Train(), WEIGHTMESH_OK);
  Settle(4, 5);
  EXPECT_EQ(Agree(), WEIGHTMESH_OK);
  EXPECT_EQ(result_.rejoined, 0u) << "told once";
}

TEST_P(ConsensusTest, WithoutFiniteValuesThereIsNoConsensus) {
  model_.Pointers()[0][7] = std::numeric_limits<float>::quiet_NaN();
  peer_[8] = std::numeric_limits<float>::quiet_NaN();  // of the same segment
  Settle(40, 41);
  EXPECT_EQ(Agree(), WEIGHTMESH_NO_CONSENSUS);
  EXPECT_NE(message().find("NaN"), std::string::npos) << message();
  EXPECT_TRUE(std::isinf(std::bit_cast<double>(Wishes().back().distance_bits)))
      << "it gives up long before the time is over";
}

TEST_P(ConsensusTest, EachRequestToAgreeIsPostedBeforeItsPublish) {
  Settle(1, 2);
  ASSERT_EQ(Agree(), WEIGHTMESH_OK);
  ASSERT_EQ(Train(), WEIGHTMESH_OK);
  ASSERT_EQ(weightmesh_leave(handle_), WEIGHTMESH_OK);  // the daemon has read all commands by then
  std::vector<CommandKind> kinds;
  for (const Command& command : daemon_.Commands()) {
    const auto kind = static_cast<CommandKind>(command.kind);
    if (kind == CommandKind::kAgree || kind == CommandKind::kPublish) kinds.push_back(kind);
  }
  EXPECT_EQ(kinds, (std::vector{CommandKind::kAgree, CommandKind::kPublish, CommandKind::kAgree,
                                CommandKind::kPublish, CommandKind::kPublish}))
      << "the last round trains";
}

TEST_P(ConsensusTest, AnEarlierAgreementDoesNotEndALaterOne) {
  Settle(1, 2);
  ASSERT_EQ(Agree(), WEIGHTMESH_OK);
  ASSERT_EQ(Train(), WEIGHTMESH_OK);
  Settle(6, 7);
  EXPECT_EQ(Agree(), WEIGHTMESH_OK);
  EXPECT_EQ(result_.last_round, 7u);
  EXPECT_EQ(result_.rounds, 4u);
}

TEST_P(ConsensusTest, AReplicaThatLearnsOfTheStopTooLateStopsAtOnce) {
  Settle(4, 2);
  EXPECT_EQ(Agree(), WEIGHTMESH_OK);
  EXPECT_EQ(result_.last_round, 4u);
}

TEST_P(ConsensusTest, AReplicaGivesUpAtItsTimeoutAndSaysWhy) {
  daemon_.page().collect_wait_us = 200'000;  // it waits so long for the last word
  const weightmesh_status status = Agree(kEpsilon, 50);
  EXPECT_EQ(status, WEIGHTMESH_NO_CONSENSUS);
  EXPECT_STREQ(weightmesh_status_name(status), "NO_CONSENSUS");
  EXPECT_NE(message().find("do not agree"), std::string::npos);
  ASSERT_FALSE(Wishes().empty());
  EXPECT_TRUE(std::isinf(std::bit_cast<double>(Wishes().back().distance_bits)));
  EXPECT_EQ(Train(), WEIGHTMESH_OK) << "and may train on";
}

// Another replica has given up, and its last distance is too large.
TEST_P(ConsensusTest, ADistanceAboveEpsilonIsNoConsensus) {
  Settle(1, 2, 2 * kEpsilon);
  EXPECT_EQ(Agree(), WEIGHTMESH_NO_CONSENSUS);
  EXPECT_EQ(result_.consensus_distance, 2 * kEpsilon);
}

TEST_P(ConsensusTest, ADaemonThatDiesLeavesItAlone) {
  dies_in_ = 3;
  EXPECT_EQ(Agree(), WEIGHTMESH_ALONE);
  EXPECT_EQ(result_.rounds, 2u);
  EXPECT_EQ(Agree(), WEIGHTMESH_ALONE);
  EXPECT_EQ(result_.rounds, 0u);
}

TEST_P(ConsensusTest, ARoundThatIsNotAnsweredIsGivenUpAfterTheDaemonsWait) {
  hangs_in_ = 2;
  Settle(1, 4);
  EXPECT_EQ(Agree(), WEIGHTMESH_OK);
  EXPECT_EQ(result_.last_round, 4u);
}

TEST_P(ConsensusTest, ADrainedReplicaHasLeft) {
  ASSERT_EQ(Train(), WEIGHTMESH_OK);
  daemon_.page().leaves_at = 2;
  EXPECT_EQ(Agree(), WEIGHTMESH_DRAINED);
  EXPECT_EQ(Agree(), WEIGHTMESH_ALONE);
}

TEST_P(ConsensusTest, WrongArgumentsAreRefusedAndNothingIsPosted) {
  const std::vector<float> before = model_.Flat();
  for (double epsilon :
       {-1.0, std::numeric_limits<double>::infinity(), std::numeric_limits<double>::quiet_NaN()}) {
    EXPECT_EQ(Agree(epsilon), WEIGHTMESH_INVALID);
    EXPECT_NE(message().find("epsilon is"), std::string::npos);
  }
  EXPECT_EQ(Agree(0, 86'400'001), WEIGHTMESH_INVALID);
  EXPECT_NE(message().find("timeout_ms is 86400001"), std::string::npos);
  result_.struct_size = 8;
  EXPECT_EQ(weightmesh_consensus(handle_, WeightsOf(model_.Pointers()), 1, 0, &result_),
            WEIGHTMESH_INVALID);
  result_.struct_size = sizeof result_;
  EXPECT_EQ(weightmesh_consensus(handle_, WeightsOf({model_.Pointers()[0]}), 1, 0, nullptr),
            WEIGHTMESH_INVALID);
  EXPECT_TRUE(daemon_.Commands().empty());
  EXPECT_EQ(model_.Flat(), before);
}

}  // namespace
}  // namespace weightmesh::client::consensus_test
