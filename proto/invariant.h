// WEIGHTMESH_INVARIANT(condition): states a fact that holds unless our own code has a bug.
//
// Every test program installs a handler that fails the test, so the simulators and the replayed
// fuzz inputs check each invariant, also in a release build. The daemon and the library install
// none. They skip the checks, because a training job must not abort on account of one.
//
// Never use this for input from a peer or a trainer. Such input is validated and refused. The
// condition must have no side effects.
#pragma once

namespace weightmesh {

using InvariantHandler = void (*)(const char* file, int line, const char* condition);

// Null turns the checks off. Set it before the process starts any thread.
inline InvariantHandler invariant_handler = nullptr;

}  // namespace weightmesh

#define WEIGHTMESH_INVARIANT(condition)                                \
  do {                                                                 \
    if (::weightmesh::invariant_handler != nullptr && !(condition))    \
      ::weightmesh::invariant_handler(__FILE__, __LINE__, #condition); \
  } while (false)
