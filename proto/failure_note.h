// The *failure note*: how a daemon that has failed tells its trainers why. A trainer would
// otherwise only see that the daemon's Unix socket no longer answers. So the daemon leaves one line
// of text in a file beside that socket, which the client library shows in its error. The next
// daemon that listens there removes the file.
#pragma once

#include <cstddef>

namespace weightmesh::failure_note {

// The note's path is the socket's path with this suffix.
constexpr char kEnding[] = ".failure";
// A longer text is cut off.
constexpr size_t kBytesMax = 1024;

}  // namespace weightmesh::failure_note
