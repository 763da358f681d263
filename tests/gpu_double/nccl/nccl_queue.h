// CollectiveQueue: runs the collectives of the mock NCCL on one thread, in the order of their
// calls. It knows which of them each stream and each event must wait for. Any thread may call it.
//
// The mock NCCL is a preloaded library that lets PyTorch's NCCL backend run on a machine without
// GPUs. The queue makes its collectives asynchronous, as on a GPU.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <mutex>

namespace weightmesh::gpu_double::nccl {

class CollectiveQueue {
 public:
  using Handle = const void*;  // a CUDA stream or event

  // The queue of this process. It is never destroyed, because its thread may be blocked at exit.
  static CollectiveQueue& Get();

  // Returns at once. The stream is busy until `work` has run.
  void Push(Handle stream, std::function<void()> work);

  // These have the meaning of cudaEventRecord and cudaStreamWaitEvent.
  void RecordEvent(Handle event, Handle stream);
  void WaitEvent(Handle stream, Handle event);

  bool IsComplete(Handle handle);
  void Synchronize(Handle handle);
  void SynchronizeAll();
  void Forget(Handle handle);

 private:
  void Run();

  std::mutex mutex_;  // guards all members
  std::condition_variable changed_;
  std::deque<std::function<void()>> pending_;
  uint64_t pushed_ = 0;
  uint64_t completed_ = 0;
  std::map<Handle, uint64_t> complete_at_;  // the value of `completed_` that each handle waits for
};

}  // namespace weightmesh::gpu_double::nccl
