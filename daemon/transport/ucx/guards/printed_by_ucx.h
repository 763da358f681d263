// Reads text that UCX prints, since some facts have no other interface.
#pragma once

#include <cstdio>
#include <cstdlib>
#include <string>

namespace weightmesh {

// Calls `print` with a stream and returns the text that it has written; empty if there is no
// memory.
template <typename Print>
std::string PrintedByUcx(Print print) {
  char* text = nullptr;
  size_t size = 0;
  FILE* const stream = open_memstream(&text, &size);
  if (stream == nullptr) return "";
  print(stream);
  std::fclose(stream);
  std::string printed(text, size);
  std::free(text);
  return printed;
}

}  // namespace weightmesh
