// Loops that only read and write, like the STREAM benchmark: they show the memory's bandwidth.
#pragma once

#include <cstddef>
#include <cstdint>

namespace weightmesh::bench {

// One read, one write.
void StreamCopy(const float* from, size_t count, float* to);
void StreamNarrow(const float* from, size_t count, uint16_t* to);

void StreamNarrow8(const float* from, size_t count, int8_t* to);

// Three reads, one write: to[i] += a[i] - b[i], halved.
void StreamMix(const float* a, const float* b, size_t count, float* to);
void StreamMix16(const uint16_t* a, const uint16_t* b, size_t count, float* to);
void StreamMix8(const int8_t* a, const int8_t* b, size_t count, float* to);

// The traffic of a run that streams. `wire_bytes` is a multiple of 4.
//
// Reads x and s, writes y and the wire data.
void StreamFragmentPublish(const float* x, const float* s, size_t count, float* y, uint32_t* wire,
                           size_t wire_bytes);
// Reads y, s and the wire data of two peers, writes s and x.
void StreamFragmentMix(const float* y, const uint32_t* a, const uint32_t* b, size_t wire_bytes,
                       size_t count, float* s, float* x);

// The traffic of a global model, whose codes have `bits` for each value.
//
// Reads x and g, writes the code.
void StreamEncode(const float* x, const float* g, size_t count, uint32_t bits, uint32_t* code);
// Reads two codes and x, writes x.
void StreamApply(const uint32_t* a, const uint32_t* b, uint32_t bits, size_t count, float* x);

}  // namespace weightmesh::bench
