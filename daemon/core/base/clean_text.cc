// Replaces the characters that proto/printable_text.h does not allow.
#include "daemon/core/base/clean_text.h"

#include "proto/printable_text.h"

namespace weightmesh {

size_t PrintableCharacterBytes(absl::string_view text) {
  return utf8::PrintableBytes({text.data(), text.size()});
}

std::string CleanText(absl::string_view text, size_t bytes_max) {
  std::string clean;
  while (!text.empty()) {
    const size_t bytes = PrintableCharacterBytes(text);
    const size_t taken = bytes == 0 ? 1 : bytes;
    if (clean.size() + taken > bytes_max) {
      clean += "…";
      break;
    }
    if (bytes == 0) {
      clean += '?';
    } else {
      clean.append(text.data(), bytes);
    }
    text.remove_prefix(taken);
  }
  return clean;
}

bool IsCleanText(absl::string_view text) { return utf8::IsPrintable({text.data(), text.size()}); }

}  // namespace weightmesh
