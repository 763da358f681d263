// PackedName: a replica's name as a few words of the control page.
#pragma once

#include <array>
#include <cstdint>
#include <cstring>
#include <string>
#include <string_view>

namespace weightmesh {

constexpr size_t kPackedNameWords = 5;  // fixed by the layout of the control page
using PackedName = std::array<uint64_t, kPackedNameWords>;  // all 0: none

// A long name loses its middle, because hosts differ at the beginning and ranks at the end.
inline PackedName PackName(std::string_view name) {
  constexpr size_t kEndBytes = 10;
  constexpr std::string_view kGap = "...";
  std::string text(name);
  if (text.size() > sizeof(PackedName)) {
    size_t first = sizeof(PackedName) - kEndBytes - kGap.size();
    size_t end = text.size() - kEndBytes;
    while (first > 0 && (text[first] & 0xc0) == 0x80) --first;  // not within a character
    while (end < text.size() && (text[end] & 0xc0) == 0x80) ++end;
    text.replace(first, end - first, kGap);
  }
  PackedName packed = {};
  std::memcpy(packed.data(), text.data(), text.size());
  return packed;
}

inline std::string UnpackName(const PackedName& packed) {
  const auto* const bytes = reinterpret_cast<const char*>(packed.data());
  return {bytes, strnlen(bytes, sizeof packed)};
}

}  // namespace weightmesh
