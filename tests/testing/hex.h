// Converts hexadecimal text to bytes, for tests. Abseil's function for this is not used, because
// its signature differs between releases.
#pragma once

#include <cstddef>
#include <string>

namespace weightmesh {

// Two digits give one byte. Throws std::invalid_argument if a pair does not begin with a digit.
inline std::string BytesOfHex(const std::string& digits) {
  std::string bytes;
  for (size_t at = 0; at + 1 < digits.size(); at += 2) {
    bytes.push_back(static_cast<char>(std::stoi(digits.substr(at, 2), nullptr, 16)));
  }
  return bytes;
}

}  // namespace weightmesh
