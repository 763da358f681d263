// The failure note: a file beside the attach socket, in which a daemon that has failed leaves the
// cause for the trainers. It holds one line of text. The next daemon that listens there removes it.
#pragma once

#include <cstddef>

namespace weightmesh::failure_note {

// The note's path is the socket's with this ending.
constexpr char kEnding[] = ".failure";
// A longer text is cut off.
constexpr size_t kBytesMax = 1024;

}  // namespace weightmesh::failure_note
