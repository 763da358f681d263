// Declares the CUDA keywords, types and intrinsics that this folder's kernels use, so that tools
// such as clang-tidy can parse a header of device code as plain C++. Nothing here is ever linked.
// The file is empty for nvcc, and for the tests' mock GPU, which runs the kernels on the CPU and
// has its own definitions.
#pragma once

#if !defined(__CUDACC__) && !defined(__device__)
#include <cstdint>
#include <initializer_list>

#define __device__
#define __constant__
#define __forceinline__ inline
#define __shared__ static

template <typename Value>
struct FourOf {
  Value x, y, z, w;
};
using float4 = FourOf<float>;
using uint4 = FourOf<uint32_t>;
extern const uint4 threadIdx;
extern const uint4 blockIdx;

void __syncthreads();
int __reduce_add_sync(uint32_t lanes, int value);
int __reduce_max_sync(uint32_t lanes, int value);
uint64_t __umul64hi(uint64_t a, uint64_t b);
uint32_t __float_as_uint(float value);
float __fadd_rn(float a, float b);
float __fsub_rn(float a, float b);
float __fmul_rn(float a, float b);
int atomicMin(int* address, int value);
int atomicMax(int* address, int value);
template <typename Value>
Value __ldcs(const Value* address);
template <typename Value, typename From>
void __stcs(Value* address, From value);
#endif
