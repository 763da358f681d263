// Where a test finds the sources and the programs of its build.
#pragma once

#include <string>

namespace weightmesh {

std::string SourcePath(const std::string& from_root);   // "tests/sim/golden"
std::string BuildPath(const std::string& from_folder);  // "bin/weightmeshctl"

}  // namespace weightmesh
