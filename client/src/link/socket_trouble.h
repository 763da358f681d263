// Explains why a trainer could not connect to its daemon's Unix socket. After a failed connect,
// these functions inspect the socket's path, and return a text for the user that says what is wrong
// there and what to do. Any thread may call them.
#pragma once

#include <string>

namespace weightmesh::client {

// After ENOENT, ENOTDIR or ECONNREFUSED.
std::string WhyNobodyAnswers(const std::string& socket_path);

// After EACCES or EPERM.
std::string WhyAccessIsDenied(const std::string& socket_path);

}  // namespace weightmesh::client
