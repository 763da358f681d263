// Makes text from outside safe for protobuf strings, logs and terminals; pure, any thread.
#pragma once

#include <cstddef>
#include <string>

#include "absl/strings/string_view.h"

namespace weightmesh {

// Bytes of the printable UTF-8 character that `text` begins with; 0 if it begins with a control
// character, which includes the invisible and bidirectional ones, or is not UTF-8.
size_t PrintableCharacterBytes(absl::string_view text);

// Returns `text` as UTF-8 without control characters; each wrong byte becomes '?'. A text longer
// than `bytes_max` is cut after a whole character and ends in "…".
std::string CleanText(absl::string_view text, size_t bytes_max);

// Whether CleanText would change nothing but the length.
bool IsCleanText(absl::string_view text);

}  // namespace weightmesh
