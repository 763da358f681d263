// Runs a function that may touch memory that is not there.
#pragma once

#include <functional>

namespace weightmesh::gpu_double {

// Returns false if `run` was left early: by SIGSEGV or SIGBUS in this thread, or by LeaveGuarded().
// Destructors of what it had on its stack do not run. Other threads' signals go to the handler that
// was there before. REQUIRES: the driver's lock.
bool RunGuarded(const std::function<void()>& run);

// From inside `run`, on any stack.
[[noreturn]] void LeaveGuarded();

}  // namespace weightmesh::gpu_double
