// One of two replicas that average a model, and check every value of every round bit for bit.
//
// Usage: rdma_trainer RUN_ID RANK SEGMENT_KIB
// RANK is 0 or 1. For each round it prints "averaged N" with the number of segments that were
// averaged exactly, or "WRONG". SIGTERM makes it leave the run and exit with 0.
//
// The RDMA tests run it to detect any corrupted or misplaced data. A *round* is one exchange of
// weights, and the model travels in four slices, the *segments*.
#include <atomic>
#include <chrono>
#include <csignal>
#include <cstdint>
#include <cstdio>
#include <exception>
#include <string>
#include <thread>
#include <vector>

#include "weightmesh/weightmesh.hpp"

namespace {

constexpr size_t kSegments = 4;
constexpr std::chrono::milliseconds kStep(300);

std::atomic<bool> stopping{false};

// Rank 1 has 2 more than rank 0, so the mean has 1 more. All are exact in fp32. Data of another
// round or position gives another mean.
float Weight(uint64_t round, size_t position, unsigned added) {
  return static_cast<float>(4 * ((round * 104729 + position) % 1000003) + added);
}

// Counts the segments in which every weight equals Weight(round, position, added).
size_t SegmentsThatHold(const std::vector<float>& weights, uint64_t round, unsigned added) {
  const size_t length = weights.size() / kSegments;
  size_t segments = 0;
  for (size_t first = 0; first < weights.size(); first += length) {
    size_t end = first;
    while (end < first + length && weights[end] == Weight(round, end, added)) ++end;
    if (end == first + length) ++segments;
  }
  return segments;
}

void Train(const std::vector<std::string>& arguments) {
  const unsigned added = arguments.at(1) == "0" ? 0 : 2;
  std::vector<float> weights(kSegments * (std::stoul(arguments.at(2)) << 10) / sizeof(float));
  const std::vector<weightmesh::Tensor> model = {{"weights", {weights.size()}, weights.data()}};
  weightmesh::Options options;
  options.run_id = arguments.at(0);
  options.replica_name = arguments.at(1);
  options.replicas_min = 2;
  options.segments = kSegments;
  options.start_timeout_ms = 120'000;
  weightmesh::Replica replica = weightmesh::Replica::Enter(options, model);
  for (uint64_t round = 1; !stopping; ++round) {
    for (size_t i = 0; i < weights.size(); ++i) weights[i] = Weight(round, i, added);
    const weightmesh::RoundResult result = replica.Exchange(model);
    const size_t averaged = SegmentsThatHold(weights, round, 1);
    const size_t kept = SegmentsThatHold(weights, round, added);
    if (averaged == result.pulls[WEIGHTMESH_ARRIVED] && averaged + kept == kSegments) {
      std::printf("averaged %zu\n", averaged);
    } else {
      std::printf("WRONG in round %lu: %zu averaged, %zu kept\n", result.round, averaged, kept);
    }
    std::this_thread::sleep_for(kStep);
  }
  replica.Leave();
}

}  // namespace

int main(int argc, char** argv) {
  std::setvbuf(stdout, nullptr, _IOLBF, 0);
  std::signal(SIGTERM, [](int) { stopping = true; });
  try {
    Train({argv + 1, argv + argc});
  } catch (const std::exception& error) {
    std::printf("refused: %s\n", error.what());
    return 1;
  }
  return 0;
}
