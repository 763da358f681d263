// The only file of the tests with paths in it. So the compiler cache serves all others to every
// clone.
#include "tests/testing/paths.h"

namespace weightmesh {

std::string SourcePath(const std::string& from_root) { return WEIGHTMESH_SOURCES "/" + from_root; }

std::string BuildPath(const std::string& from_folder) { return WEIGHTMESH_BUILD "/" + from_folder; }

}  // namespace weightmesh
