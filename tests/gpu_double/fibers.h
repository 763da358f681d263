// Runs the threads of one CUDA block on one thread of the host, each on a stack of its own.
//
// Between two barriers the threads run one after another, in an order that the seed says. So a
// missing __syncthreads gives a wrong result, or none that is always the same.
#pragma once

#include <cstdint>
#include <functional>

namespace weightmesh::gpu_double {

constexpr uint32_t kFibersMax = 1024;  // as CUDA allows in a block

// The numbers 0 … count - 1, each once, in an order that is cheap to make: every step is as long as
// the one before.
class Order {
 public:
  Order(uint32_t count, uint64_t* random);
  uint32_t Next() {
    next_ += step_;
    if (next_ >= count_) next_ -= count_;
    return next_;
  }

 private:
  uint32_t count_;
  uint32_t next_;
  uint32_t step_;
};

// The next number of a generator whose state is `*random`.
uint64_t NextRandom(uint64_t* random);

// Calls `body` once for each fiber 0 … count - 1, after `enter` with its number: also each time
// that it runs on behind a barrier. REQUIRES: the driver's lock.
void RunFibers(uint32_t count, uint64_t* random, const std::function<void()>& body,
               void (*enter)(uint32_t fiber));

// For the running fiber: returns when all fibers have come to a barrier or have ended.
void AwaitFibers();
// The same, but it returns once the fibers that are not at a barrier have had their turn.
void YieldFiber();

// After RunFibers was left by a jump.
void DropFibers();

}  // namespace weightmesh::gpu_double
