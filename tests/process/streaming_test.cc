// End-to-end tests of C++ trainers that sync their model in fragments, in every wire format, with
// one real daemon. The trainers are threads of this process.
//
// A *fragment* is the part of the model that one round of gossip syncs. The *wire* is the number
// format in which weights cross the network. The *outer buffer* is the outer optimizer's copy of
// the weights. A start, a join and a *consensus* (exact average) must lose no bits, even if the
// wire rounds.
#include <gtest/gtest.h>

#include <atomic>
#include <cmath>
#include <functional>
#include <string>
#include <thread>
#include <tuple>
#include <vector>

#include "tests/client/test_model.h"
#include "tests/process/testing/daemon.h"
#include "tests/testing/temporary_folder.h"
#include "weightmesh/weightmesh.hpp"

namespace weightmesh {
namespace {

// Chosen so that the fragments have unequal sizes.
constexpr size_t kStreamedParameters = 30'011;
constexpr size_t kFirstTensor = 7'000;

struct StreamedModel {
  explicit StreamedModel(uint64_t seed) : values(client::SeededValues(kStreamedParameters, seed)) {}

  std::vector<Tensor> Tensors() {
    return {{"a", {kFirstTensor}, values.data()},
            {"b", {kStreamedParameters - kFirstTensor}, &values[kFirstTensor]}};
  }
  // Adds a small update that depends only on `replica` and `step`.
  void Train(uint64_t replica, uint64_t step) {
    const std::vector<float> update =
        client::SeededValues(values.size(), 1000 * (replica + 1) + step);
    for (size_t i = 0; i < values.size(); ++i) values[i] += 1e-4F * update[i];
  }

  std::vector<float> values;
};

class StreamingTest : public ::testing::Test {
 protected:
  void SetUp() override { ASSERT_NE(daemon_.Address(), ""); }

  Options OptionsOf(size_t replica, uint32_t replicas) const {
    Options options;
    options.socket_path = daemon_.socket();
    options.run_id = "streams";
    options.replica_name = "r" + std::to_string(replica);
    options.replicas_min = replicas;
    options.copy_first_weights = true;
    options.fragments = fragments;
    options.wire = wire;
    options.round_deadline_ms = 60'000;
    return options;
  }

  // Calls work(k, replica) for each model on a thread of its own.
  void Train(std::vector<StreamedModel>* models,
             const std::function<void(size_t, Replica*)>& work) {
    std::vector<std::jthread> threads;
    threads.reserve(models->size());
    for (size_t k = 0; k < models->size(); ++k) {
      threads.emplace_back([&, k] {
        Replica replica(OptionsOf(k, models->size()), (*models)[k].Tensors());
        work(k, &replica);
        replica.Leave();
      });
    }
  }

  uint32_t fragments = 0;
  weightmesh_format wire = WEIGHTMESH_FP32;

 private:
  const TemporaryFolder folder_;
  Daemon daemon_{folder_.path()};
};

TEST_F(StreamingTest, TheWeightsFollowTheFormula) {
  constexpr uint64_t kRounds = 15;
  fragments = 6;
  std::vector<StreamedModel> models(2, StreamedModel(1));
  std::vector<StreamedModel> x = models;
  Train(&models, [&](size_t k, Replica* replica) {
    replica->SetOuterStep(0.55, 0.85);
    for (uint64_t round = 1; round <= kRounds; ++round) {
      models[k].Train(k, round);
      EXPECT_EQ(replica->Step(models[k].Tensors()).round, round - 1);
    }
  });

  // The reference. w is the average as of the previous round, and s the outer buffer. The factor
  // 0.40 is momentum + rate - 1.
  std::vector<float> s = x[0].values;
  std::vector<float> w(s.size());
  const auto begin = [&](uint64_t fragment) { return s.size() * fragment / fragments; };
  for (uint64_t round = 1; round <= kRounds; ++round) {
    for (size_t k = 0; k < 2; ++k) x[k].Train(k, round);
    const uint64_t mixed = (round - 1) % fragments;
    for (size_t i = begin(mixed); round > 1 && i < begin(mixed + 1); ++i) {
      const float e = w[i] - s[i];
      s[i] += 0.55F * e;
      x[0].values[i] = x[1].values[i] = w[i] + 0.40F * e;
    }
    for (size_t i = 0; i < w.size(); ++i) w[i] = (x[0].values[i] + x[1].values[i]) / 2;
  }
  for (size_t i = 0; i < s.size(); ++i) {
    ASSERT_NEAR(models[0].values[i], x[0].values[i], 1e-6) << i;
    ASSERT_NEAR(models[1].values[i], x[1].values[i], 1e-6) << i;
  }
}

TEST_F(StreamingTest, WeightsThatBecomeNaNGoBackToTheOuterBuffer) {
  fragments = 4;
  wire = WEIGHTMESH_MOD8;
  std::vector<StreamedModel> models(2, StreamedModel(1));
  Train(&models, [&](size_t k, Replica* replica) {
    for (uint64_t round = 1; round <= 12; ++round) {
      const bool is_sick = k == 1 && round == 6;
      models[k].Train(k, round);
      if (is_sick) std::fill(models[k].values.begin(), models[k].values.end(), NAN);
      const RoundResult done = replica->Step(models[k].Tensors());
      EXPECT_EQ(done.healed, is_sick);
      EXPECT_EQ(done.pulls[WEIGHTMESH_ARRIVED], done.segments);
    }
  });
  for (size_t i = 0; i < kStreamedParameters; ++i) {
    ASSERT_NEAR(models[0].values[i], models[1].values[i], 2e-3) << i;
  }
}

class EveryWire : public StreamingTest,
                  public ::testing::WithParamInterface<std::tuple<weightmesh_format, uint32_t>> {
 protected:
  EveryWire() { std::tie(wire, fragments) = GetParam(); }
};
INSTANTIATE_TEST_SUITE_P(Streaming, EveryWire,
                         ::testing::Combine(::testing::Values(WEIGHTMESH_FP32, WEIGHTMESH_BF16,
                                                              WEIGHTMESH_INT8, WEIGHTMESH_MOD8,
                                                              WEIGHTMESH_MOD4),
                                            ::testing::Values(0U, 4U)));

TEST_P(EveryWire, AStartAndAConsensusAreExact) {
  std::vector<StreamedModel> models = {StreamedModel(1), StreamedModel(2), StreamedModel(3)};
  std::vector<StreamedModel> before = models;
  Train(&models, [&](size_t k, Replica* replica) {
    EXPECT_TRUE(models[k].values == StreamedModel(1).values) << k;
    for (uint64_t round = 1; round <= 9; ++round) {
      models[k].Train(k, round);
      replica->Exchange(models[k].Tensors());
    }
    before[k] = models[k];
    EXPECT_TRUE(replica->Consensus(models[k].Tensors(), 1e-9).agreed) << replica->message();
  });
  for (size_t i = 0; i < kStreamedParameters; ++i) {
    const double mean =
        (double{before[0].values[i]} + before[1].values[i] + before[2].values[i]) / 3;
    for (const StreamedModel& model : models) ASSERT_NEAR(model.values[i], mean, 3e-7) << i;
  }
}

TEST_P(EveryWire, AJoinIsExact) {
  StreamedModel first(1);
  StreamedModel late(2);
  Replica running(OptionsOf(0, 1), first.Tensors());
  std::atomic<bool> has_joined = false;
  const std::jthread goes_on([&] {
    while (!has_joined) {
      running.Exchange(first.Tensors());
      std::this_thread::sleep_for(std::chrono::milliseconds(2));
    }
  });
  Replica joiner = Replica::Join(OptionsOf(1, 1), late.Tensors());
  has_joined = true;
  EXPECT_TRUE(late.values == StreamedModel(1).values);
  joiner.Leave();
}

}  // namespace
}  // namespace weightmesh
