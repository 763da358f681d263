// Tests of WholeModelStep on two tensors in host memory. A round only reports what has arrived: the
// weights stay as the training has left them, as if all replicas had made the same change.
#include "client/src/sync/outer/whole_model_step.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <array>
#include <cstdint>
#include <optional>
#include <utility>

#include "client/src/weights/host_processor.h"

namespace weightmesh::client {
namespace {

using ::testing::Each;
using ::testing::ElementsAre;

AttachPlan PlanOfTwoTensors() {
  AttachPlan plan;
  plan.tensor_parameters = {5, 7};
  plan.request.tensors.resize(2);
  plan.request.segment_bounds = {0, 4, 8, 12};
  return plan;
}

class WholeModelStepTest : public ::testing::Test {
 protected:
  WholeModelStepTest() {
    settings_->struct_size = sizeof *settings_;
    settings_->outer_rate = 1;
    settings_->outer_momentum = 0.5;
    settings_->local_steps = 1;
    Finish();
  }

  void Finish() { ASSERT_TRUE(outer_.Finish(weights_, settings_, steps_).ok()); }

  // Adds 2 to every weight, and syncs as `round_` says.
  void Train() {
    for (float& value : values_) value += 2;
    round_.round = ++steps_;
    round_.segments = round_.pulls[WEIGHTMESH_ARRIVED] = 3;
    outer_.NoteRound(std::exchange(round_, {}));
    Finish();
  }

  const AttachPlan plan_ = PlanOfTwoTensors();
  HostProcessor processor_{nullptr, 1};
  const FlatWeights flat_{&plan_, &processor_};
  std::array<float, 12> values_{};
  const std::array<float*, 2> tensors_{values_.data(), &values_[5]};
  const Weights weights_{.data = tensors_.data()};
  std::optional<weightmesh_streaming> settings_{std::in_place};
  weightmesh_round round_{};
  uint64_t steps_ = 0;
  WholeModelStep outer_{&plan_, &flat_};
};

TEST_F(WholeModelStepTest, FollowsNesterovsFormula) {
  Train();
  EXPECT_THAT(values_, Each(2 + 0.5 * 2));
  Train();
  EXPECT_THAT(values_, Each(3 + 2 + 0.5 * 3));
}

TEST_F(WholeModelStepTest, TheMomentumEndsWhereNothingHasArrived) {
  Train();
  const std::array<uint8_t, 3> mixed{1, 0, 1};
  round_.mixed = mixed.data();
  round_.mixed_count = mixed.size();
  Train();
  EXPECT_THAT(values_, ElementsAre(6.5, 6.5, 6.5, 6.5, 5, 5, 5, 5, 6.5, 6.5, 6.5, 6.5));
}

TEST_F(WholeModelStepTest, AfterAJoinItBeginsAgainWithTheWeightsOfTheOthers) {
  Train();
  values_.fill(100);
  round_.rejoined = 1;
  Train();
  EXPECT_THAT(values_, Each(102));
  Train();
  EXPECT_THAT(values_, Each(102 + 2 + 0.5 * 2));
}

TEST_F(WholeModelStepTest, AMissedRoundEndsTheMomentum) {
  Train();
  ++steps_;
  Train();
  EXPECT_THAT(values_, Each(5));
}

TEST_F(WholeModelStepTest, DuringTheWarmUpPhaseItChangesNothing) {
  settings_.reset();
  Train();
  EXPECT_THAT(values_, Each(2));
}

}  // namespace
}  // namespace weightmesh::client
