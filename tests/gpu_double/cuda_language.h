// CUDA's additions to C++ that cuda/kernels/kernels.cu uses, for the host. Only for kernels.cc.
//
// __ldcs, __stcs and the atomic functions check that the GPU may use the address.
#pragma once

#include <cstdint>
#include <cstring>
#include <type_traits>

#include "tests/gpu_double/kernel_run.h"

#define __global__
#define __device__
#define __constant__
#define __forceinline__ inline
#define __launch_bounds__(threads, blocks)
// One block runs at a time. It finds what the one before it has left.
#define __shared__ static

struct alignas(16) float4 {
  float x, y, z, w;
};
struct alignas(16) uint4 {
  uint32_t x, y, z, w;
};

inline void __syncthreads() { weightmesh::gpu_double::AwaitFibers(); }
inline void __threadfence() {}

inline int __reduce_add_sync(uint32_t lanes, int value) {
  return weightmesh::gpu_double::MeetInWarp(lanes, value).sum;
}
inline int __reduce_max_sync(uint32_t lanes, int value) {
  return weightmesh::gpu_double::MeetInWarp(lanes, value).most;
}

inline uint64_t __umul64hi(uint64_t a, uint64_t b) {
  return static_cast<uint64_t>(static_cast<unsigned __int128>(a) * b >> 64);
}
inline uint32_t __float_as_uint(float value) {
  uint32_t bits;
  std::memcpy(&bits, &value, sizeof bits);
  return bits;
}
inline float __uint_as_float(uint32_t bits) {
  float value;
  std::memcpy(&value, &bits, sizeof value);
  return value;
}
// Exactly rounded, and not contracted: this file is compiled with -ffp-contract=off.
inline float __fadd_rn(float a, float b) { return a + b; }
inline float __fsub_rn(float a, float b) { return a - b; }
inline float __fmul_rn(float a, float b) { return a * b; }

template <typename T>
inline T __ldcs(const T* address) {
  return *weightmesh::gpu_double::Checked(address, false);
}
template <typename T>
inline void __stcs(T* address, std::type_identity_t<T> value) {
  *weightmesh::gpu_double::Checked(address, true) = value;
}
template <typename T>
inline T atomicAdd(T* address, std::type_identity_t<T> value) {
  T& place = *weightmesh::gpu_double::Checked(address, true);
  const T old = place;
  place = old + value;
  return old;
}
template <typename T>
inline T atomicOr(T* address, std::type_identity_t<T> value) {
  T& place = *weightmesh::gpu_double::Checked(address, true);
  const T old = place;
  place = old | value;
  return old;
}
// Kernels use these two for shared memory, which needs no check.
inline int atomicMin(int* address, int value) {
  const int old = *address;
  if (value < old) *address = value;
  return old;
}
inline int atomicMax(int* address, int value) {
  const int old = *address;
  if (value > old) *address = value;
  return old;
}
