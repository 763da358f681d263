// Support code for running the product's CUDA kernels on a CPU. ptx_translator.py turns nvcc's PTX
// assembly into C++, which includes this header. It models PTX's registers, its global and shared
// memory, and the instructions that need more than one expression.
#pragma once

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <limits>
#include <type_traits>

#include "tests/gpu_double/kernel_run.h"
#include "tests/gpu_double/kernels.h"

namespace weightmesh::gpu_double::ptx {

using Word = uint64_t;  // a register of any type

template <typename Float>
using BitsOf = std::conditional_t<sizeof(Float) == 4, uint32_t, uint64_t>;

// Reinterprets a register's bits as a float or a double. ToWord does the reverse.
template <typename Float>
Float As(Word word) {
  return std::bit_cast<Float>(static_cast<BitsOf<Float>>(word));
}
template <typename Float>
Word ToWord(Float value) {
  return std::bit_cast<BitsOf<Float>>(value);
}

// Returns a pointer for an access to global memory. Ends the kernel if the GPU may not use these
// bytes, or if they are not aligned.
template <size_t kBytes>
[[gnu::noinline]] void* Global(Word address, bool writes) {
  using Bytes = char[kBytes];
  return Checked(reinterpret_cast<Bytes*>(address), writes);
}

// An address in shared memory is an offset into this.
alignas(16) inline char shared_memory[48 << 10];

// Converts a rounded value as PTX's cvt does: it clamps to the type's range, and NaN gives 0.
template <typename Integer>
Integer Saturated(double whole) {
  using Limits = std::numeric_limits<Integer>;
  if (std::isnan(whole)) return 0;
  if (whole >= static_cast<double>(Limits::max())) return Limits::max();
  return static_cast<Integer>(std::max(whole, static_cast<double>(Limits::min())));
}

inline Word LowBits(Word count) { return count < 64 ? (Word{1} << count) - 1 : ~Word{0}; }

// prmt: each digit of `choices` picks one of the eight bytes, or with its top bit that byte's sign.
inline uint32_t Permuted(uint32_t low, uint32_t high, uint32_t choices) {
  uint32_t result = 0;
  for (uint32_t k = 0; k < 4; ++k, choices >>= 4) {
    const uint32_t byte = (Word{high} << 32 | low) >> (choices % 8 * 8) & 0xff;
    result |= ((choices & 8) != 0 ? byte / 128 * 0xff : byte) << (8 * k);
  }
  return result;
}

}  // namespace weightmesh::gpu_double::ptx
