// Says which characters a name may have. The library and the daemon both check names, so they share
// this rule. It is pure, and any thread may call it.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <string_view>

namespace weightmesh::utf8 {

struct Character {
  uint32_t code = 0;  // the Unicode code point
  size_t bytes = 0;   // its length in UTF-8, or 0 if there is no valid character
};

// Decodes the UTF-8 character at the beginning of `text`, which may be empty.
inline Character FirstCharacter(std::string_view text) {
  if (text.empty()) return {};
  const auto first = static_cast<uint8_t>(text[0]);
  if (first < 0x80) return {first, 1};
  size_t bytes = 2;
  if (first >= 0xe0) bytes = first >= 0xf0 ? 4 : 3;
  if (first < 0xc2 || first > 0xf4 || text.size() < bytes) return {};
  uint32_t code = first & (0xffU >> (bytes + 1));
  for (size_t k = 1; k < bytes; ++k) {
    const auto next = static_cast<uint8_t>(text[k]);
    if ((next & 0xc0) != 0x80) return {};
    code = code << 6 | (next & 0x3fU);
  }
  constexpr uint32_t kLeast[] = {0, 0, 0x80, 0x800, 0x10000};
  const bool is_surrogate = code >= 0xd800 && code <= 0xdfff;
  if (code < kLeast[bytes] || code > 0x10ffff || is_surrogate) return {};
  return {code, bytes};
}

// Whether a character steers the display, or is invisible. Such characters can forge a line of a
// log, or make two different names look alike. Variation selectors are not among them, because
// emoji and Japanese names need those.
inline bool IsControl(uint32_t code) {
  struct Range {
    uint32_t first;
    uint32_t last;
  };
  constexpr Range kRanges[] = {
      {0x0000, 0x001f},    // ASCII's controls
      {0x007f, 0x009f},    // delete, and the C1 controls
      {0x00ad, 0x00ad},    // soft hyphen
      {0x034f, 0x034f},    // combining grapheme joiner
      {0x061c, 0x061c},    // Arabic letter mark
      {0x115f, 0x1160},    // Hangul fillers
      {0x17b4, 0x17b5},    // Khmer inherent vowels
      {0x180e, 0x180e},    // Mongolian vowel separator
      {0x200b, 0x200f},    // zero-width space, joiners and marks of direction
      {0x2028, 0x202e},    // line and paragraph separators, embeddings and overrides
      {0x2060, 0x206f},    // word joiner, invisible operators and isolates
      {0x3164, 0x3164},    // Hangul filler
      {0xfeff, 0xfeff},    // byte order mark
      {0xffa0, 0xffa0},    // halfwidth Hangul filler
      {0xfff9, 0xfffb},    // interlinear annotations
      {0x1bca0, 0x1bca3},  // shorthand format controls
      {0x1d173, 0x1d17a},  // musical format controls
      {0xe0000, 0xe007f},  // tags
  };
  return std::ranges::any_of(
      kRanges, [code](const Range& range) { return code >= range.first && code <= range.last; });
}

// The bytes of the printable character at the beginning of `text`, or 0 if there is none.
inline size_t PrintableBytes(std::string_view text) {
  const Character first = FirstCharacter(text);
  // Persian, the scripts of India and emoji are spelt with the zero-width non-joiner and joiner. So
  // these two are printable before a character that they may shape.
  if (first.code == 0x200c || first.code == 0x200d) {
    const Character next = FirstCharacter(text.substr(first.bytes));
    return next.code >= 0x80 && !IsControl(next.code) ? first.bytes : 0;
  }
  return IsControl(first.code) ? 0 : first.bytes;
}

// Whether `text` is UTF-8, and has only printable characters.
inline bool IsPrintable(std::string_view text) {
  while (!text.empty()) {
    const size_t bytes = PrintableBytes(text);
    if (bytes == 0) return false;
    text.remove_prefix(bytes);
  }
  return true;
}

}  // namespace weightmesh::utf8
