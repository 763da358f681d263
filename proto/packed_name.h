// PackedName: a replica's name in a fixed number of 64-bit words. The daemon shows a trainer such a
// name in the *control page*, their shared memory, which has only words. It serves for messages to
// the user, so a long name may be shortened.
#pragma once

#include <array>
#include <cstdint>
#include <cstring>
#include <string>
#include <string_view>

namespace weightmesh {

constexpr size_t kPackedNameWords = 5;  // fixed by the layout of the control page
using PackedName = std::array<uint64_t, kPackedNameWords>;  // all 0: none

// A name that does not fit loses its middle, because host names differ at the beginning and ranks
// at the end.
inline PackedName PackName(std::string_view name) {
  constexpr size_t kEndBytes = 10;
  constexpr std::string_view kGap = "...";
  std::string text(name);
  if (text.size() > sizeof(PackedName)) {
    size_t first = sizeof(PackedName) - kEndBytes - kGap.size();
    size_t end = text.size() - kEndBytes;
    // Do not cut within a UTF-8 character, whose further bytes have the form 10xxxxxx.
    const auto continues_character = [&text](size_t at) { return (text[at] & 0xc0) == 0x80; };
    while (first > 0 && continues_character(first)) --first;
    while (end < text.size() && continues_character(end)) ++end;
    text.replace(first, end - first, kGap);
  }
  PackedName packed = {};
  std::memcpy(packed.data(), text.data(), text.size());
  return packed;
}

// The name ends at the first zero byte, or fills all words.
inline std::string UnpackName(const PackedName& packed) {
  const auto* const bytes = reinterpret_cast<const char*>(packed.data());
  return {bytes, strnlen(bytes, sizeof packed)};
}

}  // namespace weightmesh
