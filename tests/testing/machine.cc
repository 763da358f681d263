// Asks the script machine.sh whether this machine offers what a test needs, so that C++ and script
// tests are skipped by the same rules (machine.h).
#include "tests/testing/machine.h"

#include <sys/wait.h>

#include <array>
#include <cstdio>

#include "tests/testing/paths.h"

namespace weightmesh {

std::string MachineLacks(const std::string& needs) {
  constexpr int kNotMet = 77;
  const std::string command = "bash '" + SourcePath("tests/testing/machine.sh") + "' " + needs;
  FILE* const output = ::popen(command.c_str(), "re");
  if (output == nullptr) {
    ADD_FAILURE() << "cannot run: " << command;
    return "";
  }
  std::array<char, 1024> line{};
  std::string reason = std::fgets(line.data(), line.size(), output) != nullptr ? line.data() : "";
  const int status = ::pclose(output);
  EXPECT_TRUE(status == 0 || WEXITSTATUS(status) == kNotMet) << "this has failed: " << command;
  return reason.substr(0, reason.find('\n'));
}

}  // namespace weightmesh
