// A trainer in C++ for the compatibility test (released_test.py), which runs programs built for
// earlier releases with today's library and daemon. It must use only the API of release 0.1.
//
// Usage: cpp_trainer SOCKET RUN NAME VALUE
//
// As one of two replicas, it adds VALUE to all weights and syncs, four times: three exchanges with
// the peer, and then an exact average. It prints the weights after each sync.
#include <exception>
#include <iostream>
#include <numeric>
#include <string>
#include <vector>

#include "weightmesh/weightmesh.hpp"

namespace {

constexpr int kWeights = 1000;
constexpr int kSteps = 3;

bool Train(const weightmesh::Options& options, float value) {
  std::vector<float> weights(kWeights);
  std::iota(weights.begin(), weights.end(), 0.0F);
  const std::vector<weightmesh::Tensor> tensors = {{"weights", {kWeights}, weights.data()}};
  weightmesh::Replica replica = weightmesh::Replica::Enter(options, tensors);
  for (int step = 0; step <= kSteps; ++step) {
    for (float& weight : weights) weight += value;
    if (step < kSteps ? replica.Exchange(tensors).alone
                      : !replica.Consensus(tensors, 1e-6).agreed) {
      std::cerr << replica.message() << '\n';
      return false;
    }
    for (const float weight : weights) std::cout << weight << ' ';
    std::cout << '\n';
  }
  replica.Leave();
  return true;
}

}  // namespace

int main(int argc, char** argv) {
  if (argc != 5) return 2;
  try {
    weightmesh::Options options;
    options.socket_path = argv[1];
    options.run_id = argv[2];
    options.replica_name = argv[3];
    options.replicas_min = 2;
    options.round_deadline_ms = 30000;
    return Train(options, std::stof(argv[4])) ? 0 : 1;
  } catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    return 1;
  }
}
