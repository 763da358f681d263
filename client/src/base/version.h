// The version of the client library.
#pragma once

namespace weightmesh::client {

extern const char kClientVersion[];

}  // namespace weightmesh::client
