// Looks at the path of the attach socket after a connect has failed, and says what is wrong there
// and what to do. Any thread.
#pragma once

#include <string>

namespace weightmesh::client {

// After ENOENT, ENOTDIR or ECONNREFUSED.
std::string WhyNobodyAnswers(const std::string& socket_path);

// After EACCES or EPERM.
std::string WhyAccessIsDenied(const std::string& socket_path);

}  // namespace weightmesh::client
