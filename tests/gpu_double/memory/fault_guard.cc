// The signal handler of RunGuarded.
#include "tests/gpu_double/memory/fault_guard.h"

#include <signal.h>

namespace weightmesh::gpu_double {
namespace {

// The builtins, not longjmp: the jump may leave another stack, which the checked longjmp of glibc
// and that of AddressSanitizer take for an error.
void* way_out[5];
thread_local bool is_guarded = false;
struct sigaction earlier[2];

void HandleSignal(int signal, siginfo_t* info, void* state) {
  if (is_guarded) LeaveGuarded();
  const struct sigaction& next = earlier[signal == SIGBUS];
  if ((next.sa_flags & SA_SIGINFO) != 0) return next.sa_sigaction(signal, info, state);
  if (next.sa_handler != SIG_DFL && next.sa_handler != SIG_IGN) return next.sa_handler(signal);
  ::signal(signal, SIG_DFL);  // the instruction runs again, and the process dies of it
}

// Returns true when it comes back by the way out.
__attribute__((noinline)) bool RunWithWayOut(const std::function<void()>& run) {
  if (__builtin_setjmp(way_out) != 0) return true;
  run();
  return false;
}

}  // namespace

void LeaveGuarded() { __builtin_longjmp(way_out, 1); }

bool RunGuarded(const std::function<void()>& run) {
  struct sigaction handler = {};
  handler.sa_sigaction = HandleSignal;
  handler.sa_flags = SA_SIGINFO | SA_NODEFER;
  ::sigaction(SIGSEGV, &handler, &earlier[0]);
  ::sigaction(SIGBUS, &handler, &earlier[1]);
  is_guarded = true;
  const bool left_early = RunWithWayOut(run);
  is_guarded = false;
  ::sigaction(SIGSEGV, &earlier[0], nullptr);
  ::sigaction(SIGBUS, &earlier[1], nullptr);
  return !left_early;
}

}  // namespace weightmesh::gpu_double
