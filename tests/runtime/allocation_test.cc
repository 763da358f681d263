// No pull allocates memory. Daemons and trainers run rounds over UCX while the test counts all
// calls of operator new. UCX is written in C, so its allocations do not count.
#include <gtest/gtest.h>

#include <array>
#include <barrier>
#include <chrono>
#include <numeric>
#include <string>
#include <thread>
#include <vector>

#include "absl/strings/str_cat.h"
#include "daemon/transport/ucx/ucx_transport.h"
#include "tests/runtime/counting_new.h"
#include "tests/runtime/mini_mesh.h"
#include "weightmesh/weightmesh.hpp"

namespace weightmesh {
namespace {

constexpr int kReplicas = 3;
constexpr uint64_t kSegments = 48;
constexpr uint64_t kParameters = kSegments * 4096;
// Rounds until every table has its usual size.
constexpr uint64_t kWarmUpRounds = 100;
constexpr uint64_t kCountedRounds = 100;
// What the reports of progress may allocate in a second, in all trainers and daemons together.
constexpr uint64_t kReportAllocations = 50 * kReplicas;

void Train(const MiniMesh& mesh, weightmesh_mode mode, int replica, std::barrier<>* all,
           uint64_t* arrived, uint64_t* allocating_rounds) {
  std::vector<float> weights(kParameters, static_cast<float>(replica));
  const std::vector<Tensor> model = {{"weights", {kParameters}, weights.data()}};
  Options options;
  options.socket_path = mesh.socket(replica);
  options.run_id = "allocations";
  options.replica_name = absl::StrCat("replica-", replica);
  options.replicas_min = kReplicas;
  options.mode = mode;
  options.segments = kSegments;
  options.allow_different_init = true;
  Replica attached(options, model);
  for (uint64_t round = 0; round < kWarmUpRounds + kCountedRounds; ++round) {
    if (round == kWarmUpRounds) {
      all->arrive_and_wait();
      if (replica == 0) CountAllocations(true);
      all->arrive_and_wait();
    }
    const uint64_t before = AllocationsCounted();
    attached.Publish(model);
    if (mode == WEIGHTMESH_OVERLAP) {  // begin steps together, and leave time for the transfers
      all->arrive_and_wait();
      std::this_thread::sleep_for(std::chrono::milliseconds(5));
    }
    const RoundResult result = attached.Mix(model);
    if (round >= kWarmUpRounds) *arrived += result.pulls[WEIGHTMESH_ARRIVED];
    if (replica == 0 && AllocationsCounted() != before) ++*allocating_rounds;
  }
  all->arrive_and_wait();
  if (replica == 0) CountAllocations(false);
  all->arrive_and_wait();
  attached.Leave();
}

class Allocations : public testing::TestWithParam<weightmesh_mode> {};

TEST_P(Allocations, NoneForAPull) {
  // Only one sync at the start, because a sync may allocate.
  MiniMesh mesh(kReplicas, absl::Hours(1), [] {
    return *NewUcxTransport({.network_devices = {}, .control_ip = "127.0.0.1"});
  });
  std::barrier all(kReplicas);
  std::array<uint64_t, kReplicas> arrived = {};
  uint64_t allocating_rounds = 0;
  std::vector<std::thread> trainers;
  const auto began = std::chrono::steady_clock::now();
  for (int k = 0; k < kReplicas; ++k) {
    trainers.emplace_back(
        [&, k] { Train(mesh, GetParam(), k, &all, &arrived[k], &allocating_rounds); });
  }
  for (std::thread& trainer : trainers) trainer.join();

  EXPECT_GT(std::accumulate(arrived.begin(), arrived.end(), uint64_t{0}), 0u);
  // The reports of progress allocate once a second, and a queue may still grow if threads are
  // delayed in a new way. But if a pull allocated, it would do so in every round.
  EXPECT_LT(allocating_rounds, kCountedRounds / 2) << FirstAllocations();
  const auto took =
      std::chrono::ceil<std::chrono::seconds>(std::chrono::steady_clock::now() - began);
  EXPECT_LT(AllocationsCounted(),
            kCountedRounds + kReportAllocations * static_cast<uint64_t>(took.count()))
      << FirstAllocations();
}

INSTANTIATE_TEST_SUITE_P(Modes, Allocations,
                         testing::Values(WEIGHTMESH_LOCKSTEP, WEIGHTMESH_OVERLAP),
                         [](const auto& info) {
                           return info.param == WEIGHTMESH_LOCKSTEP ? "lockstep" : "overlap";
                         });

}  // namespace
}  // namespace weightmesh
