// The loops, compiled for several CPU targets, as the client's passes are.
#include "tests/bench/library/stream_kernels.h"

#include <cstring>

#if defined(__x86_64__)
#define WEIGHTMESH_CLONES __attribute__((target_clones("avx512f", "avx2", "default")))
#else
#define WEIGHTMESH_CLONES
#endif

namespace weightmesh::bench {
namespace {

inline float Widened(uint16_t value) {
  const uint32_t bits = static_cast<uint32_t>(value) << 16;
  float wide;
  std::memcpy(&wide, &bits, sizeof wide);
  return wide;
}

inline uint16_t Narrowed(float value) {
  uint32_t bits;
  std::memcpy(&bits, &value, sizeof bits);
  return static_cast<uint16_t>(bits >> 16);
}

}  // namespace

WEIGHTMESH_CLONES void StreamCopy(const float* __restrict from, size_t count,
                                  float* __restrict to) {
  // The product keeps the compiler from using memcpy, whose stores may bypass the caches.
  for (size_t i = 0; i < count; ++i) to[i] = from[i] * 0.5f;
}

WEIGHTMESH_CLONES void StreamNarrow(const float* __restrict from, size_t count,
                                    uint16_t* __restrict to) {
  for (size_t i = 0; i < count; ++i) to[i] = Narrowed(from[i]);
}

WEIGHTMESH_CLONES void StreamNarrow8(const float* __restrict from, size_t count,
                                     int8_t* __restrict to) {
  for (size_t i = 0; i < count; ++i) to[i] = static_cast<int8_t>(Narrowed(from[i]));
}

WEIGHTMESH_CLONES void StreamMix(const float* __restrict a, const float* __restrict b, size_t count,
                                 float* __restrict to) {
  for (size_t i = 0; i < count; ++i) to[i] += 0.5f * (a[i] - b[i]);
}

WEIGHTMESH_CLONES void StreamMix16(const uint16_t* __restrict a, const uint16_t* __restrict b,
                                   size_t count, float* __restrict to) {
  for (size_t i = 0; i < count; ++i) to[i] += 0.5f * (Widened(a[i]) - Widened(b[i]));
}

WEIGHTMESH_CLONES void StreamMix8(const int8_t* __restrict a, const int8_t* __restrict b,
                                  size_t count, float* __restrict to) {
  for (size_t i = 0; i < count; ++i) to[i] += 0.5f * static_cast<float>(a[i] - b[i]);
}

// Both take turns between the weights and the wire data, so that each array is passed once.
constexpr size_t kTurnParameters = 256;

WEIGHTMESH_CLONES void StreamFragmentPublish(const float* __restrict x, const float* __restrict s,
                                             size_t count, float* __restrict y,
                                             uint32_t* __restrict wire, size_t wire_bytes) {
  const size_t words = wire_bytes / 4 * kTurnParameters / count;
  for (size_t first = 0; first + kTurnParameters <= count; first += kTurnParameters) {
    for (size_t i = first; i < first + kTurnParameters; ++i) y[i] = x[i] - s[i];
    for (size_t i = 0; i < words; ++i) wire[i] = static_cast<uint32_t>(first + i);
    wire += words;
  }
}

WEIGHTMESH_CLONES void StreamFragmentMix(const float* __restrict y, const uint32_t* __restrict a,
                                         const uint32_t* __restrict b, size_t wire_bytes,
                                         size_t count, float* __restrict s, float* __restrict x) {
  const size_t words = wire_bytes / 4 * kTurnParameters / count;
  for (size_t first = 0; first + kTurnParameters <= count; first += kTurnParameters) {
    uint32_t sum = 0;
    for (size_t i = 0; i < words; ++i) sum += a[i] ^ b[i];
    a += words;
    b += words;
    const float pull = static_cast<float>(sum & 1);
    for (size_t i = first; i < first + kTurnParameters; ++i) {
      s[i] = 0.5f * (s[i] + y[i]);
      x[i] = s[i] + pull;
    }
  }
}

// A turn of these has `bits` vectors of code.
using Words = uint32_t __attribute__((vector_size(32), aligned(4), may_alias));
static_assert(8 * sizeof(Words) == kTurnParameters);

WEIGHTMESH_CLONES void StreamEncode(const float* x, const float* g, size_t count, uint32_t bits,
                                    uint32_t* code) {
  for (size_t first = 0; first + kTurnParameters <= count; first += kTurnParameters) {
    Words sum = {};
    for (size_t i = first; i < first + kTurnParameters; i += 8)
      sum |= *reinterpret_cast<const Words*>(x + i) ^ *reinterpret_cast<const Words*>(g + i);
    for (uint32_t k = 0; k < bits; ++k, code += 8) *reinterpret_cast<Words*>(code) = sum;
  }
}

WEIGHTMESH_CLONES void StreamApply(const uint32_t* a, const uint32_t* b, uint32_t bits,
                                   size_t count, float* x) {
  for (size_t first = 0; first + kTurnParameters <= count; first += kTurnParameters) {
    Words sum = {};
    for (uint32_t k = 0; k < bits; ++k, a += 8, b += 8)
      sum += *reinterpret_cast<const Words*>(a) ^ *reinterpret_cast<const Words*>(b);
    for (size_t i = first; i < first + kTurnParameters; i += 8)
      *reinterpret_cast<Words*>(x + i) ^= sum & 1;
  }
}

}  // namespace weightmesh::bench
