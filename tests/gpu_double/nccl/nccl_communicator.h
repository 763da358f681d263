// Communicator: connects the ranks of the mock NCCL by Unix sockets, and compares their calls.
// Exchange and CheckCalls run on the thread of the CollectiveQueue, and the rest on any thread.
// Only one thread at a time may send to a rank, and only one may receive from it.
//
// The mock NCCL is a preloaded library that lets PyTorch's NCCL backend run on a machine without
// GPUs. A collective is one Exchange, after which every rank has all inputs and computes its own
// output.
#pragma once

#include <atomic>
#include <deque>
#include <string>
#include <vector>

#include "tests/gpu_double/nccl/nccl_call.h"

namespace weightmesh::gpu_double::nccl {

// The bytes that the ranks give to a collective, indexed by rank.
using Inputs = std::vector<std::string>;

class Communicator {
 public:
  struct Options {
    std::string name;  // equal on all ranks, and unique on this host
    int size = 0;
    int rank = 0;
    int device = 0;
  };

  // Blocks until all ranks have connected. Fails if two of them have the same GPU.
  explicit Communicator(Options options);
  ~Communicator();
  Communicator(const Communicator&) = delete;
  Communicator& operator=(const Communicator&) = delete;

  int size() const { return options_.size; }
  int rank() const { return options_.rank; }
  int device() const { return options_.device; }
  // True once a collective has been cut short by Abort, or by the end of another rank.
  bool is_broken() const { return is_broken_; }

  // Sends `input`, which is host memory, and returns the inputs of all ranks. In a broadcast or a
  // scatter only the root has one. The result is invalid if is_broken().
  Inputs Exchange(const Call& call, const void* input);

  // Between two ranks, and independent of the collectives. ReceiveFrom fails if the calls differ.
  void SendTo(int peer, const Call& call, const void* input);
  void ReceiveFrom(int peer, const Call& call, void* output);

  // Waits until all ranks have made as many calls as this one. Fails if their calls differ.
  void CheckCalls();

  // Ends the current and all later exchanges.
  void Abort();

 private:
  std::vector<int> Connect(const std::string& name);
  void SendToAll(const void* data, size_t bytes);
  bool Receive(int socket, void* data, size_t bytes);

  const Options options_;
  std::atomic<bool> is_broken_ = false;
  std::vector<int> sockets_;       // indexed by rank; -1 for this rank
  std::vector<int> pair_sockets_;  // likewise, for SendTo and ReceiveFrom
  std::deque<Call> unchecked_;     // sent, but not yet compared with the calls of the other ranks
};

}  // namespace weightmesh::gpu_double::nccl
