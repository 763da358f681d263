// Examine: runs weightmeshctl doctor as a user would.
#pragma once

#include <string>

#include "tests/process/testing/child.h"
#include "tests/process/testing/programs.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {

struct Examined {
  int exit_code = -1;
  std::string text;
};

// `address`: the daemon to examine.
inline Examined Examine(const std::string& address) {
  const TemporaryFolder folder;
  const std::string file = folder.path() + "/doctor.txt";
  Child ctl({"/bin/sh", "-c", kWeightmeshctl + " --daemon " + address + " doctor >&2"}, file);
  const int exit_code = ctl.Wait();
  return {exit_code, ReadFile(file)};
}

}  // namespace weightmesh
