// Tests that trained weights survive a restart of the daemon. If a fresh trainer starts the run
// anew, a surviving trainer with a higher step must give the run its weights, and not lose them.
//
// The daemon is real, and the C++ trainers run in this process. They report their steps to the
// library, which is how the daemon knows whose weights are the most trained.
#include <gtest/gtest.h>

#include <atomic>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "absl/time/clock.h"
#include "tests/process/testing/daemon.h"
#include "tests/testing/temporary_folder.h"
#include "weightmesh/weightmesh.hpp"

namespace weightmesh {
namespace {

class CountingTrainer {
 public:
  CountingTrainer(const std::string& socket, const std::string& name, float value, uint64_t step)
      : weights_(1000, value),
        model_{{"w", {weights_.size()}, weights_.data()}},
        replica_(Replica::Enter(OptionsOf(socket, name, step), model_)),
        step_(replica_.RunStep()) {}

  RoundResult Train() {
    replica_.SetStep(++step_);
    RoundResult round = replica_.Exchange(model_);
    if (round.rejoined) step_ = replica_.RunStep();
    return round;
  }
  float weight() const { return weights_[0]; }
  uint64_t step() const { return step_; }

 private:
  static Options OptionsOf(const std::string& socket, const std::string& name, uint64_t step) {
    Options options;
    options.socket_path = socket;
    options.run_id = "steps";
    options.replica_name = name;
    options.copy_first_weights = options.counts_steps = true;
    options.start_step = step;
    return options;
  }

  std::vector<float> weights_;
  std::vector<Tensor> model_;
  Replica replica_;
  uint64_t step_;
};

TEST(Steps, TheSurvivorGivesItsWeightsToARunThatWasStartedAnew) {
  constexpr uint64_t kTrained = 1'000'000'000;
  const TemporaryFolder folder;
  auto daemon = std::make_unique<Daemon>(folder.path());
  ASSERT_NE(daemon->Address(), "");
  CountingTrainer survivor(daemon->socket(), "survivor", /*value=*/7, kTrained);
  EXPECT_FALSE(survivor.Train().alone);
  daemon.reset();
  EXPECT_TRUE(survivor.Train().alone);
  daemon = std::make_unique<Daemon>(folder.path());
  ASSERT_NE(daemon->Address(), "");
  CountingTrainer fresh(daemon->socket(), "fresh", /*value=*/0, /*step=*/0);

  std::atomic<bool> is_done = false;
  std::thread goes_on([&] {
    while (!is_done) EXPECT_FALSE(survivor.Train().rejoined);
  });
  const absl::Time deadline = absl::Now() + absl::Seconds(60);
  while (!fresh.Train().rejoined && absl::Now() < deadline) {
  }
  is_done = true;
  goes_on.join();
  EXPECT_EQ(survivor.weight(), 7);
  EXPECT_EQ(fresh.weight(), 7);
  EXPECT_GT(fresh.step(), kTrained);
}

}  // namespace
}  // namespace weightmesh
