// The table has one atomic word for each handle, with its state.
#include "client/src/api/handle_table.h"

#include <atomic>
#include <new>

#include "client/src/link/fork_lock.h"

namespace weightmesh::client {
namespace {

static_assert(sizeof(weightmesh_handle*) == sizeof(uint64_t), "a ticket is 64 bits");

enum class HandleState : uint64_t {
  kFree = 0,
  kIdle = 1,
  kInCall = 2,
  kEnding = 3,  // detached; the thread in the call frees it, or else the detaching thread
};

// (generation << 2) | state. Each new handle in a slot has a new generation. The ticket of slot k
// in generation g is g · kHandlesMax + k. Generations begin with 1, so no ticket is null.
constexpr uint64_t Word(uint64_t generation, HandleState state) {
  return generation << 2 | static_cast<uint64_t>(state);
}
constexpr uint64_t GenerationOf(uint64_t word) { return word >> 2; }
constexpr HandleState StateOf(uint64_t word) { return static_cast<HandleState>(word & 3); }

struct Slot {
  std::atomic<uint64_t> word{0};
  std::atomic<uint64_t> forks{0};  // ForkLock::forks() of the process that opened it
  Handle* handle = nullptr;        // only for the thread that changed the word from kFree or kIdle
};

// The functions of the C ABI get only a ticket, so the table is global. It is never destroyed,
// because handles may be in use while the process ends.
constinit Slot slots[kHandlesMax];
constinit size_t slot_to_try = 0;  // guarded by the ForkLock

// The innermost call of this thread.
constinit thread_local HandleCall* innermost_call = nullptr;

constexpr char kNull[] = "handle is null: pass the handle that weightmesh_attach returned";
constexpr char kForeign[] = "the handle is unknown: pass one that weightmesh_attach returned";
constexpr char kDetached[] = "the handle was detached: attach again, and use the new handle";
constexpr char kBusy[] =
    "another thread is in a call on this handle: use a handle on one thread at a time, or attach "
    "one handle for each thread";
constexpr char kNested[] =
    "this thread is in a call on this handle already: a progress callback may only detach it";
constexpr char kForked[] =
    "this process is a fork of the one that attached the handle: attach again in the child, or "
    "leave the mesh to the parent";
constexpr char kNoMemory[] = "out of memory: raise the memory limit of the trainer";
constexpr char kTooMany[] =
    "this process has 1024 handles, which is the maximum: detach those that you no longer use";
static_assert(kHandlesMax == 1024, "the message above names it");

Slot& SlotOf(uintptr_t ticket) { return slots[ticket % kHandlesMax]; }

// Why a ticket cannot be used; null if it can. `word` is that of its slot.
const char* WhyNot(uintptr_t ticket, uint64_t word) {
  if (ticket == 0) return kNull;
  const uint64_t generation = ticket / kHandlesMax;
  if (generation == 0 || generation > GenerationOf(word)) return kForeign;
  const bool ended = StateOf(word) == HandleState::kFree || StateOf(word) == HandleState::kEnding;
  return generation < GenerationOf(word) || ended ? kDetached : nullptr;
}

// REQUIRES: the state is kEnding, and no other thread frees the slot.
void FreeSlot(Slot* slot) {
  delete slot->handle;
  ForkLock lock;
  slot->handle = nullptr;
  const uint64_t generation = GenerationOf(slot->word.load(std::memory_order_relaxed));
  slot->word.store(Word(generation, HandleState::kFree), std::memory_order_release);
  lock.NotifyAll();
}

}  // namespace

HandleCall::HandleCall(const weightmesh_handle* ticket)
    : ticket_(reinterpret_cast<uintptr_t>(ticket)) {
  Slot& slot = SlotOf(ticket_);
  uint64_t word = slot.word.load(std::memory_order_acquire);
  do {
    refusal_ = WhyNot(ticket_, word);
    if (refusal_ != nullptr) return;
    // Check this before kInCall: a thread that was in a call at the fork does not exist here.
    if (slot.forks.load(std::memory_order_relaxed) != ForkLock::forks()) {
      refusal_ = kForked;
      return;
    }
    if (StateOf(word) == HandleState::kInCall) {
      refusal_ = kBusy;
      for (const HandleCall* call = innermost_call; call != nullptr; call = call->outer_) {
        if (call->ticket_ == ticket_) refusal_ = kNested;
      }
      return;
    }
  } while (!slot.word.compare_exchange_weak(word, Word(GenerationOf(word), HandleState::kInCall),
                                            std::memory_order_acquire));
  Enter();
}

HandleCall::HandleCall() {
  Handle* const opened = new (std::nothrow) Handle;
  if (opened == nullptr) {
    refusal_ = kNoMemory;
    return;
  }
  {
    const ForkLock lock;
    for (size_t tries = 0; tries < kHandlesMax && ticket_ == 0; ++tries) {
      const size_t index = slot_to_try++ % kHandlesMax;
      Slot& slot = slots[index];
      const uint64_t word = slot.word.load(std::memory_order_relaxed);
      if (StateOf(word) != HandleState::kFree) continue;
      const uint64_t generation = GenerationOf(word) + 1;
      slot.handle = opened;
      slot.forks.store(ForkLock::forks(), std::memory_order_relaxed);
      slot.word.store(Word(generation, HandleState::kInCall), std::memory_order_release);
      ticket_ = generation * kHandlesMax + index;
    }
  }
  if (ticket_ == 0) {
    delete opened;
    refusal_ = kTooMany;
    return;
  }
  Enter();
}

void HandleCall::Enter() {
  handle_ = SlotOf(ticket_).handle;
  outer_ = innermost_call;
  innermost_call = this;
}

bool HandleCall::End() {
  if (handle_ == nullptr) return true;
  handle_ = nullptr;
  innermost_call = outer_;
  Slot& slot = SlotOf(ticket_);
  const uint64_t generation = ticket_ / kHandlesMax;
  uint64_t in_call = Word(generation, HandleState::kInCall);
  if (slot.word.compare_exchange_strong(in_call, Word(generation, HandleState::kIdle),
                                        std::memory_order_release)) {
    return true;
  }
  { const ForkLock lock; }  // waits until the detaching thread no longer uses the handle
  FreeSlot(&slot);
  return false;
}

const char* DetachHandle(weightmesh_handle* handle) {
  const auto ticket = reinterpret_cast<uintptr_t>(handle);
  if (ticket == 0) return nullptr;
  Slot& slot = SlotOf(ticket);
  bool is_own_call = false;
  for (const HandleCall* call = innermost_call; call != nullptr; call = call->outer_) {
    is_own_call |= call->ticket_ == ticket;
  }
  const uint64_t ending = Word(ticket / kHandlesMax, HandleState::kEnding);
  {
    ForkLock lock;
    uint64_t word = slot.word.load(std::memory_order_acquire);
    do {
      if (const char* why_not = WhyNot(ticket, word); why_not != nullptr) return why_not;
    } while (!slot.word.compare_exchange_weak(word, ending, std::memory_order_acq_rel));
    if (StateOf(word) == HandleState::kInCall) {
      const bool forked = slot.forks.load(std::memory_order_relaxed) != ForkLock::forks();
      if (forked && !is_own_call) {
        // The thread in the call does not exist in this process, and has left the handle in an
        // unknown state. So do not free its memory.
        slot.handle = nullptr;
        slot.word.store(Word(ticket / kHandlesMax, HandleState::kFree), std::memory_order_release);
        return nullptr;
      }
      slot.handle->attachment.Cut(lock);
      if (is_own_call) return nullptr;
      while (slot.word.load(std::memory_order_acquire) == ending) lock.Wait();
      return nullptr;
    }
  }
  FreeSlot(&slot);
  return nullptr;
}

}  // namespace weightmesh::client
