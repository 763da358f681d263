// Scratch: a pool of temporary float buffers for the threads that average the replicas' updates
// (outer_step.h). A thread takes a few buffers for one tensor, calls Reset, and gets the same
// memory for the next tensor. So the buffers stay in its cache, and nothing is allocated once they
// have grown. Each thread needs its own Scratch.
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
    if (buffer.size() < count + kLineFloats) buffer = std::vector<float>(count + kLineFloats);
    // The buffer has one spare cache line, so the result can begin at the next boundary.
    const size_t floats_past_line =
        reinterpret_cast<uintptr_t>(buffer.data()) / sizeof(float) % kLineFloats;
    return std::span(buffer).subspan(kLineFloats - floats_past_line, count);
  }
  // Makes all buffers available again.
  void Reset() { taken_ = 0; }

 private:
  static constexpr size_t kLineFloats = 16;  // floats in a cache line

  std::vector<std::vector<float>> buffers_;
  size_t taken_ = 0;  // how many buffers are in use
};

}  // namespace weightmesh::client::global
