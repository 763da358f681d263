// Group: workers that are one replica. Each computes the gradient of its own batch; the mean of the
// gradients steps one optimizer. This is the hierarchical mode of Crossover-SGD.
//
// One thread uses a group. The result does not depend on the timing of the workers' threads.
#pragma once

#include <barrier>
#include <cstddef>
#include <cstdint>
#include <string>
#include <thread>
#include <vector>

#include "client/examples/learner.h"

namespace letter {

// BLAS has memory for a limited number of threads. More workers than this take turns.
inline constexpr size_t kGroupThreadsMax = 16;

struct GroupOptions {
  size_t replica = 0;
  size_t replicas = 1;
  size_t workers = 1;  // of each replica
  uint64_t seed = 1;
  std::string name;  // see TrainingOptions::name
  Optimizer optimizer = Optimizer::kLars;
};

class Group {
 public:
  // Worker k has the shard replica × workers + k of `train`, which must outlive the group.
  // With a name, the workers of this group share all of `train`.
  // REQUIRES: replica < replicas, 1 <= replicas × workers <= kGlobalBatch.
  Group(const Rows* train, const GroupOptions& options);
  ~Group();

  // Skips the batches of `rounds` rounds, which others trained before this replica joined.
  void SkipBatches(size_t rounds);

  // Trains one batch of each worker, with one step of the optimizer. Returns the mean loss.
  double Train(double learning_rate);

  // The model of the group. The caller may change it between two calls of Train.
  Mlp& model() { return workers_.front().model(); }

 private:
  void Work(size_t thread);
  void ComputeGradients(size_t thread);

  std::vector<Learner> workers_;
  std::vector<double> losses_;  // by worker
  const size_t thread_count_;   // thread 0 is the caller's
  std::barrier<> barrier_;      // all threads meet before and after the gradients
  bool ends_ = false;
  std::vector<std::thread> threads_;
};

}  // namespace letter
