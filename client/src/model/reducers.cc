// The loop of the low-priority threads that compute a global model's outer steps (reducers.h). A
// thread takes one segment's updates under the lock, and computes without it. If it finds more
// work, it wakes the next thread, so only as many threads run as are needed.
#include "client/src/model/reducers.h"

#include <pthread.h>
#include <sched.h>
#include <sys/resource.h>

#include <chrono>

#include "client/src/base/spare_cores.h"

namespace weightmesh::client {
namespace {

// Low enough a priority that training goes first, but not the lowest, at which a busy machine would
// starve its exchanges.
constexpr int kReducerNiceness = 10;
constexpr uint64_t kReducersMax = 16;  // more would wait for the lock
// One thread for this many parameters. Each has about 2 MB of buffers, too much for a small model.
constexpr uint64_t kParametersOfReducer = 4 << 20;

}  // namespace

uint32_t Reducers::CountFor(const global::Layout& layout) {
  return std::min<uint64_t>(
      {1 + layout.parameters / kParametersOfReducer, kReducersMax, SpareCores(AllowedCores())});
}

void Reducers::Wake() {
  if (!protocol_.MayReduce()) return;
  if (!woken_at_.has_value()) woken_at_ = std::chrono::steady_clock::now();
  has_work_.notify_one();
}

void Reducers::Stop() {
  is_stopped_ = true;
  has_work_.notify_all();
}

void Reducers::Run(const std::function<void()>& on_result) {
  // Otherwise this thread takes the core from the trainer that has just woken it.
  const sched_param usual = {};
  (void)pthread_setschedparam(pthread_self(), SCHED_BATCH, &usual);
  // On Linux this holds for one thread. A busy machine then exchanges more rarely, and trains on.
  (void)setpriority(PRIO_PROCESS, 0, getpriority(PRIO_PROCESS, 0) + kReducerNiceness);
  global::Scratch scratch;
  bool has_result = false;
  auto busy_since = std::chrono::steady_clock::now();
  for (std::unique_lock lock(mutex_); !is_stopped_;) {
    std::optional<global::Reduction> reduction = protocol_.TakeReduction();
    busy_ += reduction.has_value() ? 1 : 0;
    if (std::exchange(has_result, reduction.has_value())) on_result();
    const auto now = std::chrono::steady_clock::now();
    busy_seconds_ += std::chrono::duration<double>(now - std::exchange(busy_since, now)).count();
    if (!reduction.has_value()) {
      woken_at_.reset();
      has_work_.wait(lock);
      busy_since = std::exchange(woken_at_, {}).value_or(std::chrono::steady_clock::now());
      continue;
    }
    Wake();
    lock.unlock();
    reduction->Compute(&scratch);
    lock.lock();
    --busy_;
    on_reduced_(*reduction);
    protocol_.Finish(&*reduction);
  }
}

}  // namespace weightmesh::client
