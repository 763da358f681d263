// Scratch: memory that one thread uses again and again, so that it stays in the caches. Pure.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace weightmesh::client::global {

class Scratch {
 public:
  // Arbitrary values, from the start of a cache line. They are the caller's until Reset.
  std::span<float> Take(size_t count) {
    if (taken_ == buffers_.size()) buffers_.emplace_back();
    std::vector<float>& buffer = buffers_[taken_++];
    if (buffer.size() < count + kLine) buffer = std::vector<float>(count + kLine);
    const size_t past_line = reinterpret_cast<uintptr_t>(buffer.data()) / sizeof(float) % kLine;
    return std::span(buffer).subspan(kLine - past_line, count);
  }
  void Reset() { taken_ = 0; }

 private:
  static constexpr size_t kLine = 16;  // values

  std::vector<std::vector<float>> buffers_;
  size_t taken_ = 0;
};

}  // namespace weightmesh::client::global
