// The loop of the low-priority threads that compute outer steps.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// A thread takes one segment's updates (a Reduction) under the lock, and computes without it.
// Before that it wakes the next thread if there is more work, so only as many threads run as are
// needed.
#include "client/src/sync/global/reducers.h"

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
constexpr uint64_t kParametersPerReducer = 4 << 20;

}  // namespace

uint32_t Reducers::CountFor(const global::Layout& layout) {
  return std::min<uint64_t>(
      {1 + layout.parameters / kParametersPerReducer, kReducersMax, SpareCores(AllowedCores())});
}

void Reducers::Wake() {
  if (!protocol_.MayReduce()) return;
  // The woken thread counts its busy time from here.
  if (!woken_at_.has_value()) woken_at_ = std::chrono::steady_clock::now();
  has_work_.notify_one();
}

void Reducers::Stop() {
  is_stopped_ = true;
  has_work_.notify_all();
}

// Each thread calls this, and it returns after Stop. `on_result` runs under the lock after each
// outer step, so that the caller can send it.
void Reducers::Run(const std::function<void()>& on_result) {
  // A thread with SCHED_BATCH does not preempt others when it wakes up. Otherwise it would take the
  // core from the trainer that has just woken it.
  const sched_param no_priority = {};
  (void)pthread_setschedparam(pthread_self(), SCHED_BATCH, &no_priority);
  // On Linux this affects only the calling thread. A busy machine then syncs more rarely, but
  // trains at full speed.
  (void)setpriority(PRIO_PROCESS, 0, getpriority(PRIO_PROCESS, 0) + kReducerNiceness);
  global::Scratch scratch;
  bool has_result = false;
  auto busy_since = std::chrono::steady_clock::now();
  for (std::unique_lock lock(mutex_); !is_stopped_;) {
    std::optional<global::Reduction> reduction = protocol_.TakeReduction();
    if (reduction.has_value()) ++busy_;  // the number of threads that compute
    // The previous result is announced only now, when busy_ shows whether another one will follow.
    if (has_result) on_result();
    has_result = reduction.has_value();
    const auto now = std::chrono::steady_clock::now();
    busy_seconds_ += std::chrono::duration<double>(now - busy_since).count();
    busy_since = now;
    if (!reduction.has_value()) {
      woken_at_.reset();
      has_work_.wait(lock);
      // The wait for a core counts as busy time.
      busy_since = woken_at_.value_or(std::chrono::steady_clock::now());
      woken_at_.reset();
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
