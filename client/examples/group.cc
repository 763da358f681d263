// The threads of a group, and the mean of their gradients.
#include "client/examples/group.h"

#include <cblas.h>

#include <algorithm>
#include <numeric>
#include <span>

namespace letter {
namespace {

// An OpenBLAS that is built without threads may compute wrong results if several threads call it.
size_t ThreadsFor(size_t workers) {
  return openblas_get_parallel() == OPENBLAS_SEQUENTIAL ? 1 : std::min(workers, kGroupThreadsMax);
}

Learner MakeWorker(const Rows* train, const GroupOptions& options, size_t k) {
  const size_t all_workers = options.replicas * options.workers;
  if (options.name.empty()) {
    return {train, options.replica * options.workers + k, all_workers, options.seed,
            options.optimizer};
  }
  return {BatchSampler(train, ShardRows(train->size(), k, options.workers, options.seed),
                       SeededGenerator(options.seed, "batches of " + options.name, k)),
          kGlobalBatch / all_workers, options.seed, options.optimizer};
}

}  // namespace

Group::Group(const Rows* train, const GroupOptions& options)
    : losses_(options.workers),
      thread_count_(ThreadsFor(options.workers)),
      barrier_(static_cast<ptrdiff_t>(thread_count_)) {
  for (size_t k = 0; k < options.workers; ++k) {
    workers_.push_back(MakeWorker(train, options, k));
  }
  for (size_t thread = 1; thread < thread_count_; ++thread) {
    threads_.emplace_back(&Group::Work, this, thread);
  }
}

Group::~Group() {
  ends_ = true;
  barrier_.arrive_and_wait();
  for (std::thread& thread : threads_) thread.join();
}

void Group::SkipBatches(size_t rounds) {
  for (Learner& worker : workers_) worker.SkipBatches(rounds);
}

void Group::Work(size_t thread) {
  for (;;) {
    barrier_.arrive_and_wait();
    if (ends_) return;
    ComputeGradients(thread);
    barrier_.arrive_and_wait();
  }
}

void Group::ComputeGradients(size_t thread) {
  const std::span<const float> weights = model().parameters();
  for (size_t k = thread; k < workers_.size(); k += thread_count_) {
    if (k > 0) std::copy(weights.begin(), weights.end(), workers_[k].model().parameters().begin());
    losses_[k] = workers_[k].ComputeGradient();
  }
}

double Group::Train(double learning_rate) {
  barrier_.arrive_and_wait();
  ComputeGradients(0);
  barrier_.arrive_and_wait();

  // The sum is rounded after each term, so the order of the workers is fixed.
  const std::span<float> mean = workers_.front().gradient();
  for (size_t k = 1; k < workers_.size(); ++k) {
    const std::span<const float> gradient = workers_[k].gradient();
    for (size_t i = 0; i < mean.size(); ++i) mean[i] += gradient[i];
  }
  const float share = 1.0F / static_cast<float>(workers_.size());
  for (float& value : mean) value *= share;
  workers_.front().Step(learning_rate);
  return std::accumulate(losses_.begin(), losses_.end(), 0.0) / static_cast<double>(losses_.size());
}

}  // namespace letter
