// The protocol of the mock NCCL. Each rank sends its Call to all others. Then the ranks send their
// inputs in turn, so that two of them never block in sending to each other.
//
// The mock NCCL is a preloaded library that lets PyTorch's NCCL backend run on a machine without
// GPUs. Its ranks are processes on one host, connected pairwise by Unix sockets. A Call holds a
// collective's arguments. Every rank compares the others' Calls with its own, and ends the process
// if they differ.
#include "tests/gpu_double/nccl/nccl_communicator.h"

#include <cuda.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

namespace weightmesh::gpu_double::nccl {
namespace {

// As in NCCL, the root of a small broadcast does not wait for the receivers. The product of these
// limits must fit into a socket's buffer, or two ranks that both act as the root would hang.
constexpr size_t kBufferedBytesMax = 8 << 10;
constexpr size_t kBufferedCallsMax = 8;

constexpr int kConnectIntervalUs = 5000;

int OrFail(long result, const std::string& function) {
  if (result < 0) Fail(function + " failed: " + std::strerror(errno));
  return static_cast<int>(result);
}

int NewSocket() { return OrFail(::socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0), "socket"); }

// The address is abstract, so it leaves no file behind.
sockaddr_un SocketAddress(const std::string& name, int rank) {
  sockaddr_un address = {.sun_family = AF_UNIX, .sun_path = {}};
  (name + "-" + std::to_string(rank)).copy(address.sun_path + 1, sizeof address.sun_path - 1);
  return address;
}

// Errors are ignored. If the peer has ended, the next Receive notices that.
void Send(int socket, const void* data, size_t bytes) {
  for (size_t done = 0; done < bytes;) {
    const ssize_t sent =
        ::send(socket, static_cast<const char*>(data) + done, bytes - done, MSG_NOSIGNAL);
    if (sent < 0 && errno != EINTR) return;
    if (sent > 0) done += sent;
  }
}

}  // namespace

Communicator::Communicator(Options options) : options_(std::move(options)) {
  sockets_ = Connect(options_.name);
  pair_sockets_ = Connect(options_.name + "-pairs");
  CUuuid gpu;
  if (cuInit(0) != CUDA_SUCCESS || cuDeviceGetUuid(&gpu, device()) != CUDA_SUCCESS) {
    Fail("this rank has no GPU");
  }
  const Inputs gpus = Exchange({.function = Function::kInit, .count = sizeof gpu}, &gpu);
  if (!is_broken_ && std::count(gpus.begin(), gpus.end(), gpus[rank()]) > 1) {
    Fail("two ranks of a communicator have the same GPU");
  }
}

Communicator::~Communicator() {
  for (const std::vector<int>* sockets : {&sockets_, &pair_sockets_}) {
    for (const int socket : *sockets) {
      if (socket >= 0) ::close(socket);
    }
  }
}

// Each rank connects to the lower ranks, and accepts the higher ones. Like NCCL, it has no timeout.
std::vector<int> Communicator::Connect(const std::string& name) {
  std::vector<int> sockets(size(), -1);
  const int listener = NewSocket();
  const sockaddr_un own = SocketAddress(name, rank());
  OrFail(::bind(listener, reinterpret_cast<const sockaddr*>(&own), sizeof own), "bind");
  OrFail(::listen(listener, size()), "listen");
  for (int peer = 0; peer < rank(); ++peer) {
    const sockaddr_un address = SocketAddress(name, peer);
    sockets[peer] = NewSocket();
    while (::connect(sockets[peer], reinterpret_cast<const sockaddr*>(&address), sizeof address) !=
           0) {
      ::usleep(kConnectIntervalUs);
    }
    Send(sockets[peer], &options_.rank, sizeof options_.rank);
  }
  for (int connected = rank() + 1; connected < size(); ++connected) {
    const int socket =
        OrFail(TEMP_FAILURE_RETRY(::accept4(listener, nullptr, nullptr, SOCK_CLOEXEC)), "accept");
    int peer = 0;
    if (!Receive(socket, &peer, sizeof peer)) Fail("a rank has ended while it connected");
    sockets.at(peer) = socket;
  }
  ::close(listener);
  return sockets;
}

Inputs Communicator::Exchange(const Call& call, const void* input) {
  if (is_broken_) return {};
  SendToAll(&call, sizeof call);
  unchecked_.push_back(call);
  const size_t bytes = call.InputBytes();
  const bool is_broadcast = call.function == Function::kBroadcast;
  const bool is_buffered = is_broadcast && call.root == rank() && bytes <= kBufferedBytesMax &&
                           unchecked_.size() <= kBufferedCallsMax;
  if (!is_buffered) CheckCalls();

  Inputs inputs(size());
  for (int sender = 0; sender < size() && !is_broken_; ++sender) {
    if ((is_broadcast || call.function == Function::kScatter) && sender != call.root) continue;
    if (sender == rank()) {
      inputs[sender].assign(static_cast<const char*>(input), bytes);
      SendToAll(inputs[sender].data(), bytes);
    } else {
      inputs[sender].resize(bytes);
      Receive(sockets_[sender], inputs[sender].data(), bytes);
    }
  }
  return inputs;
}

void Communicator::SendTo(int peer, const Call& call, const void* input) {
  Send(pair_sockets_[peer], &call, sizeof call);
  Send(pair_sockets_[peer], input, call.InputBytes());
}

void Communicator::ReceiveFrom(int peer, const Call& call, void* output) {
  Call sent;
  if (!Receive(pair_sockets_[peer], &sent, sizeof sent)) return;
  if (sent != call) {
    Fail("the ranks make different calls: rank " + std::to_string(rank()) + " expects " +
         call.Describe() + ", but rank " + std::to_string(peer) + " calls " + sent.Describe());
  }
  Receive(pair_sockets_[peer], output, call.InputBytes());
}

void Communicator::CheckCalls() {
  for (; !unchecked_.empty(); unchecked_.pop_front()) {
    const Call& own = unchecked_.front();
    for (int peer = 0; peer < size(); ++peer) {
      Call other;
      if (peer == rank() || !Receive(sockets_[peer], &other, sizeof other) || other == own)
        continue;
      Fail("the ranks make different calls: rank " + std::to_string(rank()) + " calls " +
           own.Describe() + ", but rank " + std::to_string(peer) + " calls " + other.Describe());
    }
  }
}

void Communicator::Abort() {
  for (const std::vector<int>* sockets : {&sockets_, &pair_sockets_}) {
    for (const int socket : *sockets) {
      if (socket >= 0) ::shutdown(socket, SHUT_RDWR);
    }
  }
}

void Communicator::SendToAll(const void* data, size_t bytes) {
  for (const int socket : sockets_) {
    if (socket >= 0) Send(socket, data, bytes);
  }
}

bool Communicator::Receive(int socket, void* data, size_t bytes) {
  for (size_t done = 0; done < bytes && !is_broken_;) {
    const ssize_t received = ::recv(socket, static_cast<char*>(data) + done, bytes - done, 0);
    if (received > 0) {
      done += received;
    } else if (received == 0 || errno != EINTR) {
      is_broken_ = true;
      Abort();  // Other ranks may be waiting for this one.
    }
  }
  return !is_broken_;
}

}  // namespace weightmesh::gpu_double::nccl
