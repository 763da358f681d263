// Returns absolute paths in the source tree and the build folder, for tests. Only this file is
// compiled with those paths, so the compiler cache can share all other objects between clones.
#include "tests/testing/paths.h"

namespace weightmesh {

std::string SourcePath(const std::string& from_root) { return WEIGHTMESH_SOURCES "/" + from_root; }

std::string BuildPath(const std::string& from_folder) { return WEIGHTMESH_BUILD "/" + from_folder; }

}  // namespace weightmesh
