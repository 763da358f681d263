// main() of every test program: runs GoogleTest, and fails if no test ran.
//
// Besides GoogleTest's flags it takes the name of a source file, and then runs only the tests in
// it.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdio>
#include <cstdlib>
#include <string>
#include <string_view>

#include "proto/invariant.h"

namespace {

// Keeps what the filter leaves out, and replaces what it selects.
void SelectFile(const std::string& file) {
  std::string names = ":";
  const testing::UnitTest& all = *testing::UnitTest::GetInstance();
  for (int s = 0; s < all.total_test_suite_count(); ++s) {
    const testing::TestSuite& suite = *all.GetTestSuite(s);
    for (int t = 0; t < suite.total_test_count(); ++t) {
      const testing::TestInfo& test = *suite.GetTestInfo(t);
      if (!std::string_view(test.file()).ends_with("/" + file)) continue;
      names.append(suite.name()).append(".").append(test.name()).append(":");
    }
  }
  std::string& filter = testing::GTEST_FLAG(filter);
  filter.replace(0, filter.find('-'), names);
}

void AbortOnBrokenInvariant(const char* file, int line, const char* condition) {
  std::fprintf(stderr, "%s:%d: this invariant is broken: %s\n", file, line, condition);
  std::abort();
}

}  // namespace

int main(int argc, char** argv) {
  weightmesh::invariant_handler = AbortOnBrokenInvariant;
  testing::InitGoogleMock(&argc, argv);
  if (argc > 1) SelectFile(argv[1]);
  const int result = RUN_ALL_TESTS();
  const testing::UnitTest& all = *testing::UnitTest::GetInstance();
  if (!testing::GTEST_FLAG(list_tests) && all.test_to_run_count() == 0) {
    std::fprintf(stderr, "%s: no test ran; an empty test must not pass\n", argv[0]);
    return 1;
  }
  return result;
}
