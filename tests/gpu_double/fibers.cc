// The stacks of the fibers, and the jumps between them.
#include "tests/gpu_double/fibers.h"

#include <sys/mman.h>
#include <ucontext.h>

#include <cstdio>
#include <cstdlib>
#include <numeric>
#include <utility>

namespace weightmesh::gpu_double {
namespace {

// No multiple of 4,096, so that the stacks do not compete for the same lines of the cache.
constexpr size_t kStackBytes = (48 << 10) + 576;

struct Fiber {
  void* resume[5];  // for the builtins setjmp and longjmp
  bool started;     // it has a stack
  bool done;
  bool at_barrier;
};

Fiber fibers[kFibersMax];
Fiber* current;
void* scheduler[5];
const std::function<void()>* current_body;

// setjmp and longjmp change no signal mask, so a switch needs no system call, as swapcontext does.
// The builtins do not check that the jump stays on one stack. One function must not call both.
[[noreturn]] __attribute__((noinline)) void Jump(void** to) { __builtin_longjmp(to, 1); }

__attribute__((noinline)) void Switch(void** from, void** to) {
  if (__builtin_setjmp(from) == 0) Jump(to);
}

// A fiber lives on after its body, and runs the next one.
void FiberMain() {
  for (;;) {
    (*current_body)();
    current->done = true;
    Switch(current->resume, scheduler);
  }
}

char* Stacks() {
  static char* const stacks = [] {
    void* const all = ::mmap(nullptr, kFibersMax * kStackBytes, PROT_READ | PROT_WRITE,
                             MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (all == MAP_FAILED) {
      std::perror("gpu_double: no memory for stacks");
      std::abort();
    }
    return static_cast<char*>(all);
  }();
  return stacks;
}

__attribute__((noinline)) void Start(Fiber* fiber) {
  fiber->started = true;
  ucontext_t context;
  ::getcontext(&context);
  context.uc_stack.ss_sp = Stacks() + (fiber - fibers) * kStackBytes;
  context.uc_stack.ss_size = kStackBytes;
  context.uc_link = nullptr;
  ::makecontext(&context, FiberMain, 0);
  if (__builtin_setjmp(scheduler) == 0) ::setcontext(&context);
}

}  // namespace

uint64_t NextRandom(uint64_t* random) {  // SplitMix64
  uint64_t value = *random += 0x9e3779b97f4a7c15;
  value = (value ^ value >> 30) * 0xbf58476d1ce4e5b9;
  value = (value ^ value >> 27) * 0x94d049bb133111eb;
  return value ^ value >> 31;
}

Order::Order(uint32_t count, uint64_t* random) : count_(count) {
  const uint64_t number = NextRandom(random);
  next_ = static_cast<uint32_t>(number % count);
  step_ = static_cast<uint32_t>((number >> 32) % count);
  while (std::gcd(step_, count) != 1) step_ = (step_ + 1) % count;
}

void RunFibers(uint32_t count, uint64_t* random, const std::function<void()>& body,
               void (*enter)(uint32_t fiber)) {
  current_body = &body;
  for (uint32_t i = 0; i < count; ++i) fibers[i].done = fibers[i].at_barrier = false;
  bool has_yielded = false;
  for (uint32_t running = count; running > 0;) {
    const bool is_barrier_closed = std::exchange(has_yielded, false);
    Order order(count, random);
    for (uint32_t i = 0; i < count; ++i) {
      const uint32_t number = order.Next();
      Fiber& fiber = fibers[number];
      if (fiber.done || (fiber.at_barrier && is_barrier_closed)) continue;
      fiber.at_barrier = false;
      current = &fiber;
      enter(number);
      if (fiber.started) {
        Switch(scheduler, fiber.resume);
      } else {
        Start(&fiber);
      }
      if (fiber.done) --running;
      has_yielded |= !fiber.done && !fiber.at_barrier;
    }
  }
}

void AwaitFibers() {
  current->at_barrier = true;
  YieldFiber();
}

void YieldFiber() { Switch(current->resume, scheduler); }

void DropFibers() {
  for (Fiber& fiber : fibers) fiber.started = false;
}

}  // namespace weightmesh::gpu_double
