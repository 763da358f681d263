// The background thread that runs the mock NCCL's collectives in order (nccl_queue.h). As on a GPU,
// a collective ends after its call has returned, so streams and events can wait for it here.
//
// The mock NCCL is a preloaded library that lets PyTorch's NCCL backend run on a machine without
// GPUs. The collectives are numbered as they are pushed. `complete_at_` holds, for each stream and
// event, the number of the last collective that it must wait for.
#include "tests/gpu_double/nccl/nccl_queue.h"

#include <algorithm>
#include <thread>
#include <utility>

namespace weightmesh::gpu_double::nccl {

CollectiveQueue& CollectiveQueue::Get() {
  static auto* const queue = new CollectiveQueue;
  return *queue;
}

void CollectiveQueue::Push(Handle stream, std::function<void()> work) {
  const std::lock_guard lock(mutex_);
  if (pushed_ == 0) std::thread([this] { Run(); }).detach();
  pending_.push_back(std::move(work));
  complete_at_[stream] = ++pushed_;
  changed_.notify_all();
}

void CollectiveQueue::RecordEvent(Handle event, Handle stream) {
  const std::lock_guard lock(mutex_);
  complete_at_[event] = complete_at_[stream];
}

void CollectiveQueue::WaitEvent(Handle stream, Handle event) {
  const std::lock_guard lock(mutex_);
  complete_at_[stream] = std::max(complete_at_[stream], complete_at_[event]);
}

bool CollectiveQueue::IsComplete(Handle handle) {
  const std::lock_guard lock(mutex_);
  return completed_ >= complete_at_[handle];
}

void CollectiveQueue::Synchronize(Handle handle) {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this, target = complete_at_[handle]] { return completed_ >= target; });
}

void CollectiveQueue::SynchronizeAll() {
  std::unique_lock lock(mutex_);
  changed_.wait(lock, [this, target = pushed_] { return completed_ >= target; });
}

void CollectiveQueue::Forget(Handle handle) {
  const std::lock_guard lock(mutex_);
  complete_at_.erase(handle);
}

void CollectiveQueue::Run() {
  std::unique_lock lock(mutex_);
  while (true) {
    changed_.wait(lock, [this] { return !pending_.empty(); });
    const std::function<void()> work = std::move(pending_.front());
    pending_.pop_front();
    lock.unlock();
    work();
    lock.lock();
    ++completed_;
    changed_.notify_all();
  }
}

}  // namespace weightmesh::gpu_double::nccl
