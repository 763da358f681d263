// A trainer whose daemon is absent, dies or restarts: it trains on, learns that it is alone, and
// attaches again when the daemon is back.
//
// This process is the trainer. It uses the C ABI.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <signal.h>

#include <atomic>
#include <chrono>
#include <filesystem>
#include <future>
#include <map>
#include <string>
#include <thread>
#include <vector>

#include "tests/process/testing/mesh.h"
#include "weightmesh/weightmesh.h"

namespace weightmesh {
namespace {

using ::testing::ElementsAre;
using ::testing::Key;
using ::testing::Pair;

#define EXPECT_HAS(text, part) EXPECT_NE(std::string(text).find(part), std::string::npos) << (text)

class AloneTrainer {
 public:
  explicit AloneTrainer(std::string socket) : socket_(std::move(socket)) {}
  ~AloneTrainer() { weightmesh_detach(handle_); }
  AloneTrainer(const AloneTrainer&) = delete;
  AloneTrainer& operator=(const AloneTrainer&) = delete;

  // Detaches, and attaches again with the current weights, as weightmesh.h recommends.
  weightmesh_status Attach(const std::string& run_id, const std::string& name = "a",
                           uint32_t replicas = 1) {
    weightmesh_detach(handle_);
    weightmesh_options options = WEIGHTMESH_INIT(weightmesh_options);
    options.socket_path = socket_.c_str();
    options.run_id = run_id.c_str();
    options.replica_name = name.c_str();
    options.replicas_min = replicas;
    options.allow_different_init = 1;
    options.round_deadline_ms = 60'000;
    options.start_timeout_ms = 60'000;
    const uint64_t shape[] = {weights_.size()};
    const weightmesh_tensor tensor = {"weights", shape, 1, WEIGHTMESH_FP32, WEIGHTMESH_WEIGHT, {}};
    void* const data[] = {weights_.data()};
    auto weights = WEIGHTMESH_INIT(weightmesh_weights);
    weights.data = data;
    weights.count = 1;
    return weightmesh_attach(&options, &tensor, &weights, &handle_);
  }

  weightmesh_status Exchange(weightmesh_round* round = nullptr) {
    void* const data[] = {weights_.data()};
    auto weights = WEIGHTMESH_INIT(weightmesh_weights);
    weights.data = data;
    weights.count = 1;
    return weightmesh_exchange(handle_, &weights, round);
  }
  weightmesh_status Leave() { return weightmesh_leave(handle_); }
  const char* message() const { return weightmesh_message(handle_); }
  std::vector<float>& weights() { return weights_; }

  // Trains three steps, and checks that the calls leave the weights as the trainer made them.
  void ExpectTrainsAlone() {
    for (int step = 0; step < 3; ++step) {
      for (float& weight : weights_) weight += 1;
      const std::vector<float> trained = weights_;
      weightmesh_round round = WEIGHTMESH_INIT(weightmesh_round);
      EXPECT_EQ(Exchange(&round), WEIGHTMESH_ALONE);
      EXPECT_EQ(round.round, 0u);
      EXPECT_EQ(weights_, trained);
      EXPECT_HAS(message(), socket_);
    }
  }

 private:
  const std::string socket_;
  std::vector<float> weights_ = std::vector<float>(1000, 0.5f);
  weightmesh_handle* handle_ = nullptr;
};

TEST(Alone, ATrainerAttachesToADaemonThatStartsLater) {
  DaemonMesh mesh(1);
  mesh.Kill(0);
  std::filesystem::remove(mesh.socket(0));  // as if the daemon had never run
  AloneTrainer trainer(mesh.socket(0));
  EXPECT_EQ(trainer.Attach("run"), WEIGHTMESH_ALONE);
  EXPECT_HAS(trainer.message(), "start the daemon");
  trainer.ExpectTrainsAlone();
  EXPECT_EQ(trainer.Attach("run"), WEIGHTMESH_ALONE) << "there is none yet";
  mesh.Restart(0);
  ASSERT_EQ(trainer.Attach("run"), WEIGHTMESH_OK) << trainer.message();
  weightmesh_round round = WEIGHTMESH_INIT(weightmesh_round);
  EXPECT_EQ(trainer.Exchange(&round), WEIGHTMESH_OK) << trainer.message();
  EXPECT_EQ(round.round, 1u);
}

// The daemon ends in the middle of a run, by SIGKILL and by SIGTERM. No replica of the run is left
// then, so its run_id can be used again.
TEST(Alone, ATrainerAttachesAgainToADaemonThatRestarts) {
  // A short deadline, because SIGTERM waits for a trainer that makes no calls here.
  DaemonMesh mesh(1, {.config = "drain_deadline_ms: 500"});
  AloneTrainer trainer(mesh.socket(0));
  for (const int how : {SIGKILL, SIGTERM}) {
    ASSERT_EQ(trainer.Attach("run"), WEIGHTMESH_OK) << trainer.message();
    for (int round = 0; round < 3; ++round) ASSERT_EQ(trainer.Exchange(), WEIGHTMESH_OK);
    mesh.Kill(0, how);
    trainer.ExpectTrainsAlone();
    EXPECT_EQ(trainer.Leave(), WEIGHTMESH_ALONE);
    EXPECT_EQ(trainer.Attach("run"), WEIGHTMESH_ALONE);
    mesh.Restart(0);
  }
  ASSERT_EQ(trainer.Attach("run"), WEIGHTMESH_OK) << trainer.message();
  EXPECT_EQ(trainer.Exchange(), WEIGHTMESH_OK);
}

// While one replica of a run lives, another one cannot attach to it, and is told why. Both can
// attach to another run. Once all replicas of the old run are gone, its run_id can be used again.
TEST(Alone, ARunIdCanBeUsedAgainOnceAllItsReplicasAreGone) {
  DaemonMesh mesh(2);
  AloneTrainer a(mesh.socket(0));
  AloneTrainer b(mesh.socket(1));
  // A daemon refuses the attach until it has heard that the old run has no replicas left.
  const auto until_free = [](AloneTrainer* trainer, const std::string& run_id, const char* name) {
    weightmesh_status status = WEIGHTMESH_REFUSED;
    Await([&] { return (status = trainer->Attach(run_id, name, 2)) != WEIGHTMESH_REFUSED; });
    return status;
  };
  const auto both_attach = [&](const std::string& run_id) {
    auto first = std::async(std::launch::async, [&] { return until_free(&a, run_id, "a"); });
    EXPECT_EQ(until_free(&b, run_id, "b"), WEIGHTMESH_OK) << b.message();
    EXPECT_EQ(first.get(), WEIGHTMESH_OK) << a.message();
  };
  both_attach("run");
  auto first = std::async(std::launch::async, [&] { return a.Exchange(); });
  EXPECT_EQ(b.Exchange(), WEIGHTMESH_OK);
  EXPECT_EQ(first.get(), WEIGHTMESH_OK);

  mesh.Kill(1);
  b.ExpectTrainsAlone();
  mesh.Restart(1);
  // The restarted daemon hears of the run from the other daemon.
  ASSERT_TRUE(Await([&] { return mesh.Topology(1, "run").replicas_size() == 2; }));
  EXPECT_EQ(b.Attach("run", "b", 2), WEIGHTMESH_REFUSED);
  EXPECT_HAS(b.message(), "has started");
  EXPECT_EQ(a.Exchange(), WEIGHTMESH_OK) << "the one that is left is not disturbed";

  both_attach("another run");
  for (int round = 0; round < 2; ++round) {
    auto exchange = std::async(std::launch::async, [&] { return a.Exchange(); });
    EXPECT_EQ(b.Exchange(), WEIGHTMESH_OK);
    EXPECT_EQ(exchange.get(), WEIGHTMESH_OK);
  }

  for (int again = 0; again < 2; ++again) {
    both_attach("run");
    weightmesh_round round = WEIGHTMESH_INIT(weightmesh_round);
    auto exchange = std::async(std::launch::async, [&] { return a.Exchange(); });
    EXPECT_EQ(b.Exchange(&round), WEIGHTMESH_OK);
    EXPECT_EQ(exchange.get(), WEIGHTMESH_OK);
    EXPECT_EQ(round.round, 1u);
    EXPECT_EQ(round.pulls[WEIGHTMESH_ARRIVED], 18u);
  }
}

// As in an upgrade: the replica leaves in order, trains alone, and takes part again by itself.
TEST(Alone, ATrainerJoinsAgainWhenItsDaemonIsBackAfterADrain) {
  DaemonMesh mesh(2);
  AloneTrainer a(mesh.socket(0));
  AloneTrainer b(mesh.socket(1));
  auto first = std::async(std::launch::async, [&] { return a.Attach("run", "a", 2); });
  ASSERT_EQ(b.Attach("run", "b", 2), WEIGHTMESH_OK) << b.message();
  ASSERT_EQ(first.get(), WEIGHTMESH_OK) << a.message();
  std::atomic<bool> ends = false, was_alone = false, joined_again = false;
  // Counts the steps of a trainer by the status of its exchange.
  const auto train = [&](AloneTrainer* trainer) {
    std::map<weightmesh_status, int> steps;
    while (!ends) {
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
      weightmesh_round round = WEIGHTMESH_INIT(weightmesh_round);
      ++steps[trainer->Exchange(&round)];
      if (steps.contains(WEIGHTMESH_ALONE)) was_alone = true;
      if (round.rejoined != 0) joined_again = true;
    }
    trainer->Leave();  // or the other one waits for its next round
    return steps;
  };
  auto steps_of_a = std::async(std::launch::async, train, &a);
  auto steps_of_b = std::async(std::launch::async, train, &b);
  mesh.Kill(1, SIGTERM);
  EXPECT_TRUE(Await([&] { return was_alone.load(); }));
  mesh.Restart(1);
  EXPECT_TRUE(Await([&] { return joined_again.load(); }));
  ends = true;
  EXPECT_THAT(steps_of_a.get(), ElementsAre(Key(WEIGHTMESH_OK))) << a.message();
  EXPECT_THAT(steps_of_b.get(),
              ElementsAre(Key(WEIGHTMESH_OK), Key(WEIGHTMESH_ALONE), Pair(WEIGHTMESH_DRAINED, 1)))
      << b.message();
}

// The daemon of the example trainer is killed. The trainer reports that once, with the name of the
// socket, and trains to the end. The other replica is stopped, so the kill comes in the first
// round.
TEST(Alone, TheExampleTrainerTrainsOnWithoutItsDaemon) {
  DaemonMesh mesh(1);
  const std::string log = mesh.Folder() + "/letter.log";
  const std::string result = mesh.Folder() + "/letter.json";
  const auto start = [&](const std::string& replica, const std::string& log_file) {
    return Child(
        {kLetterTrainer, "--socket=" + mesh.socket(0), "--run-id=letters", "--replicas=2",
         "--replica=" + replica, "--rounds=10", "--round-deadline-ms=60000", "--result=" + result},
        log_file);
  };
  Child other = start("1", mesh.Folder() + "/other.log");
  ASSERT_TRUE(Await([&] { return mesh.Topology(0, "letters").replicas_size() == 1; }));
  other.Signal(SIGSTOP);
  Child trainer = start("0", log);
  ASSERT_TRUE(Await([&] {
    const v1::Stats stats = mesh.Stats(0, "letters");
    return stats.replicas_size() == 2 && stats.replicas(0).round() + stats.replicas(1).round() > 0;
  }));
  mesh.Kill(0);
  EXPECT_EQ(trainer.Wait(), 0);
  const std::string told = trainer.Log();
  EXPECT_HAS(told, mesh.socket(0));
  EXPECT_EQ(told.find("goes on alone"), told.rfind("goes on alone")) << told;
  EXPECT_HAS(ReadFile(result), "\"alone\": true");
}

}  // namespace
}  // namespace weightmesh
