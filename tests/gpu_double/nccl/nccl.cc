// The entry points of the mock NCCL: the functions that PyTorch's process group calls. The mock
// NCCL is a preloaded library that lets PyTorch's NCCL backend run on a machine without GPUs.
// Preload it before the mock CUDA runtime (cuda_runtime.cc); see README.md.
//
// A collective is queued for a background thread. There the ranks send each other their whole
// inputs over Unix sockets, and each computes its own output on the CPU. Misuse that would hang or
// corrupt a real job, such as ranks that make different calls, ends the process with a message.
#include <cuda.h>
#include <cuda_runtime_api.h>

#include <cstdio>
#include <cstring>
#include <functional>
#include <map>
#include <random>
#include <string>
#include <thread>
#include <tuple>
#include <utility>
#include <vector>

#include "tests/gpu_double/nccl/nccl_call.h"
#include "tests/gpu_double/nccl/nccl_communicator.h"
#include "tests/gpu_double/nccl/nccl_queue.h"
#include "tests/gpu_double/nccl/nccl_reduce.h"
#include "tests/gpu_double/nccl/nccl_types.h"

namespace weightmesh::gpu_double::nccl {
namespace {

// The mock driver maps all GPU memory a second time at this offset, where host code may access it;
// see address_space.cc.
constexpr size_t kAliasOffset = size_t{1} << 40;

char* HostAlias(const Communicator& comm, const void* buffer) {
  int device = -1;
  cuPointerGetAttribute(&device, CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL,
                        reinterpret_cast<CUdeviceptr>(buffer));
  if (device != comm.device()) Fail("a buffer is not on the communicator's GPU");
  return static_cast<char*>(const_cast<void*>(buffer)) + kAliasOffset;
}

// Computes the output of `rank` from the inputs of all ranks.
std::string OutputOf(const Call& call, const Inputs& inputs, int rank) {
  const size_t shard_bytes = call.InputBytes() / inputs.size();
  switch (call.function) {
    case Function::kBroadcast:
      return inputs[call.root];
    case Function::kReduce:
    case Function::kAllReduce:
      return Reduce(call, inputs);
    case Function::kReduceScatter:
      return Reduce(call, inputs).substr(rank * shard_bytes, shard_bytes);
    case Function::kScatter:
      return inputs[call.root].substr(rank * shard_bytes, shard_bytes);
    default: {
      std::string gathered;
      for (const std::string& input : inputs) gathered += input;
      return gathered;
    }
  }
}

// Queues a collective. A buffer is null if this rank does not use it.
Result Enqueue(const Call& call, const void* input, void* output, Communicator* comm,
               cudaStream_t stream) {
  if (call.root < 0 || call.root >= comm->size()) Fail(call.Describe() + " has an invalid root");
  if (call.count == 0) return Result::kSuccess;
  const char* const from = input == nullptr ? nullptr : HostAlias(*comm, input);
  char* const to = output == nullptr ? nullptr : HostAlias(*comm, output);
  CollectiveQueue::Get().Push(stream, [=] {
    const Inputs inputs = comm->Exchange(call, from);
    if (to == nullptr || comm->is_broken()) return;
    OutputOf(call, inputs, comm->rank()).copy(to, std::string::npos);
  });
  return Result::kSuccess;
}

// The sends and receives between ncclGroupStart and ncclGroupEnd. They progress together, so two
// ranks may both send first. Each *lane* is a peer and a direction, and keeps its calls in order.
class Group {
 public:
  enum class Direction { kSend, kReceive };

  void Start() { ++depth_; }

  Result Add(Direction direction, const Call& call, const void* buffer, int peer,
             Communicator* comm, cudaStream_t stream) {
    if (peer < 0 || peer >= comm->size() || peer == comm->rank())
      Fail(call.Describe() + " has an invalid peer");
    if (call.count == 0) return Result::kSuccess;
    Start();
    lanes_[{comm, peer, direction}].emplace_back(call, HostAlias(*comm, buffer));
    streams_.push_back(stream);
    return End();
  }

  Result End() {
    if (--depth_ > 0 || streams_.empty()) return Result::kSuccess;
    CollectiveQueue& queue = CollectiveQueue::Get();
    queue.Push(streams_.front(), [lanes = std::exchange(lanes_, {})] {
      std::vector<std::jthread> threads;
      threads.reserve(lanes.size());
      for (const auto& lane : lanes) threads.emplace_back(Run, lane.first, lane.second);
    });
    for (cudaStream_t stream : streams_) queue.WaitEvent(stream, streams_.front());
    streams_.clear();
    return Result::kSuccess;
  }

 private:
  using Lane = std::tuple<Communicator*, int, Direction>;
  using Transfers = std::vector<std::pair<Call, char*>>;

  static void Run(const Lane& lane, const Transfers& transfers) {
    const auto [comm, peer, direction] = lane;
    for (const auto& [call, buffer] : transfers) {
      if (direction == Direction::kSend) {
        comm->SendTo(peer, call, buffer);
      } else {
        comm->ReceiveFrom(peer, call, buffer);
      }
    }
  }

  int depth_ = 0;
  std::map<Lane, Transfers> lanes_;
  std::vector<cudaStream_t> streams_;
};

Group& ThreadsGroup() {
  thread_local Group group;
  return group;
}

// Runs `work` after the queued collectives, and waits for it.
void RunInOrder(const std::function<void()>& work) {
  CollectiveQueue& queue = CollectiveQueue::Get();
  queue.Push(&work, work);
  queue.Synchronize(&work);
  queue.Forget(&work);
}

Result StatusOf(const Communicator& comm) {
  return comm.is_broken() ? Result::kRemoteError : Result::kSuccess;
}

UniqueId NewId() {
  UniqueId id = {};
  std::random_device random;
  std::snprintf(id.text, sizeof id.text, "mock-nccl-%08x%08x", random(), random());
  return id;
}

// What each rank tells the others in ncclCommSplit.
struct SplitRequest {
  int color;
  int key;
  UniqueId id;  // The first member's id names the new communicator.
};

}  // namespace

extern "C" {

// --- Communicators ---

Result ncclGetUniqueId(UniqueId* id) {
  *id = NewId();
  return Result::kSuccess;
}

Result ncclCommInitRank(Communicator** comm, int size, UniqueId id, int rank) {
  int device = 0;
  cudaGetDevice(&device);
  *comm = new Communicator({.name = id.text, .size = size, .rank = rank, .device = device});
  return StatusOf(**comm);
}

Result ncclCommInitRankConfig(Communicator** comm, int size, UniqueId id, int rank,
                              void* /*config*/) {
  return ncclCommInitRank(comm, size, id, rank);
}

Result ncclCommInitRankScalable(Communicator** comm, int size, int rank, int /*id_count*/,
                                UniqueId* ids, void* /*config*/) {
  return ncclCommInitRank(comm, size, ids[0], rank);
}

Result ncclCommSplit(Communicator* comm, int color, int key, Communicator** child,
                     void* /*config*/) {
  const SplitRequest own = {color, key, NewId()};
  const Call call = {.function = Function::kSplit, .count = sizeof own};
  Inputs requests;
  RunInOrder([&] { requests = comm->Exchange(call, &own); });
  *child = nullptr;
  if (color == kNoColor || comm->is_broken()) return StatusOf(*comm);
  Communicator::Options options = {.name = "", .device = comm->device()};
  for (int rank = 0; rank < comm->size(); ++rank) {
    SplitRequest other;
    std::memcpy(&other, requests[rank].data(), sizeof other);
    if (other.color != color) continue;
    if (options.size++ == 0) options.name = other.id.text;
    if (std::pair(other.key, rank) < std::pair(key, comm->rank())) ++options.rank;
  }
  *child = new Communicator(std::move(options));
  return StatusOf(**child);
}

Result ncclCommFinalize(Communicator* comm) {
  RunInOrder([comm] { comm->CheckCalls(); });
  return Result::kSuccess;
}

Result ncclCommDestroy(Communicator* comm) {
  if (comm != nullptr) ncclCommFinalize(comm);
  delete comm;
  return Result::kSuccess;
}

// The communicator is not freed, because queued collectives may still refer to it.
Result ncclCommAbort(Communicator* comm) {
  if (comm != nullptr) comm->Abort();
  return Result::kSuccess;
}

Result ncclCommRevoke(Communicator* comm, int /*flags*/) { return ncclCommAbort(comm); }

Result ncclCommGetAsyncError(Communicator* comm, Result* error) {
  *error = StatusOf(*comm);
  return Result::kSuccess;
}

const char* ncclGetLastError(Communicator*) { return ""; }

Result ncclCommCount(Communicator* comm, int* size) {
  *size = comm->size();
  return Result::kSuccess;
}

Result ncclCommUserRank(Communicator* comm, int* rank) {
  *rank = comm->rank();
  return Result::kSuccess;
}

Result ncclCommRegister(Communicator*, void* buffer, size_t /*bytes*/, void** handle) {
  *handle = buffer;
  return Result::kSuccess;
}

Result ncclCommDeregister(Communicator*, void* /*handle*/) { return Result::kSuccess; }

// --- Collectives ---

// The collectives of a group are queued one by one.
Result ncclGroupStart() {
  ThreadsGroup().Start();
  return Result::kSuccess;
}

Result ncclGroupEnd() { return ThreadsGroup().End(); }

Result ncclSend(const void* input, size_t count, DataType type, int peer, Communicator* comm,
                cudaStream_t stream) {
  return ThreadsGroup().Add(Group::Direction::kSend, {Function::kSend, type, count}, input, peer,
                            comm, stream);
}

Result ncclRecv(void* output, size_t count, DataType type, int peer, Communicator* comm,
                cudaStream_t stream) {
  return ThreadsGroup().Add(Group::Direction::kReceive, {Function::kSend, type, count}, output,
                            peer, comm, stream);
}

Result ncclScatter(const void* input, void* output, size_t output_count, DataType type, int root,
                   Communicator* comm, cudaStream_t stream) {
  const Call call = {.function = Function::kScatter,
                     .type = type,
                     .count = output_count * comm->size(),
                     .root = root};
  return Enqueue(call, root == comm->rank() ? input : nullptr, output, comm, stream);
}

Result ncclBroadcast(const void* input, void* output, size_t count, DataType type, int root,
                     Communicator* comm, cudaStream_t stream) {
  const Call call = {.function = Function::kBroadcast, .type = type, .count = count, .root = root};
  if (root != comm->rank()) return Enqueue(call, nullptr, output, comm, stream);
  return Enqueue(call, input, output == input ? nullptr : output, comm, stream);
}

Result ncclBcast(void* buffer, size_t count, DataType type, int root, Communicator* comm,
                 cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

Result ncclReduce(const void* input, void* output, size_t count, DataType type, ReduceOp op,
                  int root, Communicator* comm, cudaStream_t stream) {
  const Call call = {Function::kReduce, type, count, op, root};
  return Enqueue(call, input, root == comm->rank() ? output : nullptr, comm, stream);
}

Result ncclAllReduce(const void* input, void* output, size_t count, DataType type, ReduceOp op,
                     Communicator* comm, cudaStream_t stream) {
  return Enqueue({Function::kAllReduce, type, count, op}, input, output, comm, stream);
}

Result ncclReduceScatter(const void* input, void* output, size_t output_count, DataType type,
                         ReduceOp op, Communicator* comm, cudaStream_t stream) {
  const Call call = {Function::kReduceScatter, type, output_count * comm->size(), op};
  return Enqueue(call, input, output, comm, stream);
}

Result ncclGather(const void* input, void* output, size_t count, DataType type, int root,
                  Communicator* comm, cudaStream_t stream) {
  const Call call = {.function = Function::kGather, .type = type, .count = count, .root = root};
  return Enqueue(call, input, root == comm->rank() ? output : nullptr, comm, stream);
}

Result ncclAllGather(const void* input, void* output, size_t count, DataType type,
                     Communicator* comm, cudaStream_t stream) {
  return Enqueue({Function::kAllGather, type, count}, input, output, comm, stream);
}

// Without these, the real NCCL would get a mock communicator and crash. Their parameters do not
// matter.
Result ncclAlltoAll() { Fail("ncclAlltoAll is not implemented"); }
Result ncclCommShrink() { Fail("ncclCommShrink is not implemented"); }
Result ncclCommWindowRegister() { Fail("ncclCommWindowRegister is not implemented"); }
Result ncclRedOpCreatePreMulSum() { Fail("ncclRedOpCreatePreMulSum is not implemented"); }

}  // extern "C"
}  // namespace weightmesh::gpu_double::nccl
