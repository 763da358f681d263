// Defines the client library's release as a string, such as "0.3.0". The build passes it in as
// WEIGHTMESH_VERSION, from the top CMakeLists.txt.
#include "client/src/base/version.h"

namespace weightmesh::client {

const char kClientVersion[] = WEIGHTMESH_VERSION;

}  // namespace weightmesh::client
