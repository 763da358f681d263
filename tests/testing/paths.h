// Returns absolute paths in the source tree and in the build folder, so that a test finds its data
// and programs from any working directory.
#pragma once

#include <string>

namespace weightmesh {

std::string SourcePath(const std::string& from_root);   // such as "tests/sim/golden"
std::string BuildPath(const std::string& from_folder);  // such as "bin/weightmeshctl"

}  // namespace weightmesh
