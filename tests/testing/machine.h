// Skips a C++ test if this machine lacks something that the test needs, such as network namespaces.
// Write WEIGHTMESH_NEEDS("networks ipv6"), for example. machine.sh defines the names and tries
// each.
#pragma once

#include <gtest/gtest.h>

#include <string>

namespace weightmesh {

// Returns the reason why one of the space-separated `needs` is not met, or "" if all are.
std::string MachineLacks(const std::string& needs);

// For the body of a test, or for SetUp.
#define WEIGHTMESH_NEEDS(needs)                                                  \
  if (const std::string lack = ::weightmesh::MachineLacks(needs); !lack.empty()) \
  GTEST_SKIP() << lack

}  // namespace weightmesh
