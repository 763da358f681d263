// Redirects the calls that an already loaded shared library makes to a function of another one.
// Unlike LD_PRELOAD, this affects neither the rest of the process nor the programs that it starts.
#pragma once

#include <string_view>

namespace weightmesh::client {

// Makes each library whose file name starts with `library` call `replacement` in place of the
// function `name`. Returns false, with errno, if such a library's table cannot be written.
bool RedirectImport(std::string_view library, std::string_view name, void* replacement);

}  // namespace weightmesh::client
