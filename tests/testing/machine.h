// Skips a test that needs more than this machine allows. machine.sh has the names of the needs.
#pragma once

#include <gtest/gtest.h>

#include <string>

namespace weightmesh {

// Why one of `needs`, which spaces separate, is not met. Empty if all are.
std::string MachineLacks(const std::string& needs);

// For the body of a test, or for SetUp.
#define WEIGHTMESH_NEEDS(needs)                                                  \
  if (const std::string lack = ::weightmesh::MachineLacks(needs); !lack.empty()) \
  GTEST_SKIP() << lack

}  // namespace weightmesh
