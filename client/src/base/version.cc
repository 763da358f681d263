// The release of the client library, from the top CMakeLists.txt.
#include "client/src/base/version.h"

namespace weightmesh::client {

const char kClientVersion[] = WEIGHTMESH_VERSION;

}  // namespace weightmesh::client
