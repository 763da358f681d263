// Scratch: temporary buffers for the outer step's arithmetic. A thread reuses them for every piece,
// so they stay in its cache and nothing is allocated. Each thread needs its own.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

namespace weightmesh::client::global {

class Scratch {
 public:
  // Returns `count` uninitialized values, aligned to a cache line. They are valid until Reset.
  std::span<float> Take(size_t count) {
    if (taken_ == buffers_.size()) buffers_.emplace_back();
    std::vector<float>& buffer = buffers_[taken_++];
    if (buffer.size() < count + kLine) buffer = std::vector<float>(count + kLine);
    const size_t past_line = reinterpret_cast<uintptr_t>(buffer.data()) / sizeof(float) % kLine;
    return std::span(buffer).subspan(kLine - past_line, count);
  }
  void Reset() { taken_ = 0; }

 private:
  static constexpr size_t kLine = 16;  // floats in a cache line

  std::vector<std::vector<float>> buffers_;
  size_t taken_ = 0;
};

}  // namespace weightmesh::client::global
