// Tests that a C++ trainer obeys an operator's requests to save and to stop
// (weightmesh/steering.h). The requests come from the real weightmeshctl, through a real daemon.
// The trainers run in this process, and only pretend to write checkpoints. Before a stop they take
// a *consensus*, an exact average, so that all end with one model.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <array>
#include <cstdint>
#include <latch>
#include <string>
#include <thread>
#include <vector>

#include "tests/process/testing/daemon.h"
#include "tests/testing/temporary_folder.h"
#include "weightmesh/weightmesh.hpp"

namespace weightmesh::steering_test {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;
using ::testing::Not;

constexpr uint64_t kSteps = 1'000'000'000;

Options OptionsAt(const std::string& socket, const std::string& name, uint32_t replicas) {
  Options options;
  options.socket_path = socket;
  options.run_id = "run";
  options.replica_name = name;
  options.replicas_min = replicas;
  options.round_deadline_ms = 60'000;
  return options;
}

struct Trainer {
  explicit Trainer(const Options& options)
      : path(options.replica_name + ".bin"),
        replica(Replica::Enter(options, CourseOptions{}, tensors)) {}

  // One iteration of the loop in client/docs/cpp.md. Returns whether the trainer goes on.
  bool TakeStep(float update) {
    for (float& value : values) value += update;
    replica.Advance(tensors, kSteps);
    const Requests requests = replica.PollRequests();
    if (requests.stop) {
      EXPECT_TRUE(replica.ConsensusAt(tensors, 0, 1e-6).agreed);
    }
    if (requests.checkpoint != 0 || requests.stop) {
      ++saves;
      replica.ReportCheckpoint(requests.checkpoint, replica.Plan().step, path, disk_error);
    }
    return !requests.stop || !disk_error.empty();
  }

  std::vector<float> values = std::vector<float>(500);
  std::vector<Tensor> tensors = {{"w", {500}, values.data()}};
  std::string path;
  Replica replica;
  std::string disk_error;
  int saves = 0;
};

class SteeredTrainer : public ::testing::Test {
 protected:
  void SetUp() override { ASSERT_NE(daemon_.Address(), ""); }

  Child Ask(const std::string& command) {
    return Child({kWeightmeshctl, "--daemon=" + daemon_.Address(), command},
                 folder_.path() + "/ctl.log");
  }

  const TemporaryFolder folder_;
  Daemon daemon_{folder_.path()};
};

TEST_F(SteeredTrainer, ItAnswersEachRequestOnceAndOutlastsAFailedStop) {
  Trainer trainer(OptionsAt(daemon_.socket(), "a", 1));
  const auto exit_code_of = [&](const std::string& command) {
    EXPECT_TRUE(trainer.TakeStep(1));
    Child asked = Ask(command);
    EXPECT_TRUE(Await([&] { return !trainer.TakeStep(1) || asked.HasEnded(); }));
    return asked.Wait();
  };
  EXPECT_EQ(exit_code_of("checkpoint"), 0);
  trainer.disk_error = "no space";
  EXPECT_EQ(exit_code_of("stop"), 1);
  trainer.disk_error = "";
  EXPECT_EQ(exit_code_of("checkpoint"), 0);
  EXPECT_EQ(exit_code_of("stop"), 0);
  EXPECT_EQ(trainer.saves, 4);
  // The path is empty.
  EXPECT_THROW(trainer.replica.ReportCheckpoint(0, 1, ""), Error);
}

TEST_F(SteeredTrainer, AllEndAtOneStepWithOneModel) {
  for (const bool by_operator : {true, false}) {
    std::array<std::vector<float>, 3> models;
    std::array<uint64_t, 3> steps = {};
    std::latch training(3);
    std::vector<std::jthread> threads;
    threads.reserve(3);
    for (size_t k = 0; k < 3; ++k) {
      threads.emplace_back([&, k] {
        Trainer trainer(OptionsAt(daemon_.socket(), std::to_string(k), 3));
        trainer.TakeStep(0);
        training.arrive_and_wait();
        if (k == 1 && !by_operator) trainer.replica.RequestStop();
        EXPECT_TRUE(Await([&] { return !trainer.TakeStep(static_cast<float>(k)); }));
        models[k] = trainer.values;
        steps[k] = trainer.replica.Plan().step;
        trainer.replica.Leave();
      });
    }
    training.wait();
    if (by_operator) {
      EXPECT_EQ(Ask("stop").Wait(), 0);
    }
    threads.clear();
    EXPECT_THAT(models, ::testing::Each(models[0]));
    EXPECT_THAT(steps, ::testing::Each(steps[0]));
  }
}

TEST_F(SteeredTrainer, ItsSeedIsThatOfPython) {
  Options options = OptionsAt(daemon_.socket(), "a", 1);
  options.start_step = 7;
  Trainer trainer(options);
  trainer.TakeStep(1);
  EXPECT_EQ(trainer.replica.DataSeed(), 234604409U) << "zlib.crc32(b'run a 0 7')";
}

TEST(TrainerWithoutADaemon, IsToldOnceOrRefused) {
  const TemporaryFolder folder;
  Options options = OptionsAt(folder.path() + "/none.sock", "a", 3);
  Trainer trainer(options);
  EXPECT_THAT(
      trainer.replica.Advance(trainer.tensors, kSteps).warning,
      AllOf(HasSubstr("needs 3 replicas"), HasSubstr("none.sock"), HasSubstr("requires_daemon")));
  EXPECT_EQ(trainer.replica.Advance(trainer.tensors, kSteps).warning, "");
  EXPECT_FALSE(trainer.replica.PollRequests().stop);
  EXPECT_TRUE(trainer.replica.alone());
  options.requires_daemon = true;
  try {
    const Trainer refused(options);
    ADD_FAILURE() << "it trains alone";
  } catch (const Error& error) {
    EXPECT_EQ(error.status(), WEIGHTMESH_REFUSED);
    EXPECT_THAT(error.what(), AllOf(HasSubstr("none.sock"), Not(HasSubstr("goes on alone"))));
  }
}

}  // namespace
}  // namespace weightmesh::steering_test
