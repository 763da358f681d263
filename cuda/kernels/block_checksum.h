// How the threads of a CUDA block share the words of a block, and their checksum. Device code for
// kernels.cu.
#pragma once

#include "cuda/kernels/device_language.h"
#include "cuda/kernels/kernel_tables.h"

namespace weightmesh::gpu {

constexpr uint32_t kWords = 8;  // 16-byte words of a thread
constexpr uint32_t kThreadsPerKib = 8;
constexpr uint32_t kWordsPerKib = 64;

// The number in the block of the thread's first word. The next ones follow at a distance of
// kThreadsPerKib.
__device__ __forceinline__ uint32_t FirstWord() {
  return threadIdx.x / kThreadsPerKib * kWordsPerKib + threadIdx.x % kThreadsPerKib;
}

// Reads the wire data of a block. Words from its end on are 0.
__device__ __forceinline__ void ReadWords(const uint8_t* data, uint32_t bytes,
                                          uint4 (&words)[kWords]) {
  const uint4* const from = reinterpret_cast<const uint4*>(data);
#pragma unroll
  for (uint32_t i = 0; i < kWords; ++i) {
    const uint32_t word = FirstWord() + kThreadsPerKib * i;
    words[i] = word * sizeof(uint4) < bytes ? __ldcs(from + word) : uint4{0, 0, 0, 0};
  }
}

// XXH3-64 with a seed, for whole KiB (xxHash's specification, "XXH3 Algorithm (for long inputs)").
//
// Each KiB has 16 stripes of 64 bytes, and each stripe 8 lanes. Inside a KiB a lane's accumulator
// is a plain sum, so all threads add at once. Only the scramble after each KiB is serial: at most
// 63 steps, on 8 threads.

__constant__ const uint64_t kSecret[24] = {
    0xbe4ba423396cfeb8, 0x1cad21f72c81017c, 0xdb979083e96dd4de, 0x1f67b3b7a4a44072,
    0x78e5c0cc4ee679cb, 0x2172ffcc7dd05a82, 0x8e2443f7744608b8, 0x4c263a81e69035e0,
    0xcb00c391bb52283c, 0xa32e531b8b65d088, 0x4ef90da297486471, 0xd8acdea946ef1938,
    0x3f349ce33f76faa8, 0x1d4f0bc7c7bbdcf9, 0x3159b4cd4be0518a, 0x647378d9c97e9fc8,
    0xc3ebd33483acc5ea, 0xeb6313faffa081c5, 0x49daf0b751dd0d17, 0x9e68d429265516d3,
    0xfca1477d58be162b, 0xce31d07ad1b8f88f, 0x280416958f3acb45, 0x7e404bbbcafbd7af,
};
__constant__ const uint64_t kLaneStart[8] = {
    0xc2b2ae3d,         0x9e3779b185ebca87, 0xc2b2ae3d27d4eb4f, 0x165667b19e3779f9,
    0x85ebca77c2b2ae63, 0x85ebca77,         0x27d4eb2f165667c5, 0x9e3779b1,
};
constexpr uint64_t kSeedStep = 0x9e3779b97f4a7c15;  // as in proto/segment_seal.h
constexpr uint32_t kStripes = 16;
constexpr uint32_t kLastStripeSecret = 121;  // in bytes, as the other offsets into the secret
constexpr uint32_t kMergeSecret = 11;
constexpr uint32_t kScrambleSecret = 128;

// What the threads of a block share for one checksum.
struct HashMemory {
  uint64_t secret[25];         // of this seed; one word more, for reads between two words
  uint64_t part[kThreads][2];  // sums of one thread, for its two lanes
  uint64_t kib_sum[64][8];     // by KiB and lane
  uint64_t last_stripe[8];     // of the whole block: it has a key of its own
  uint64_t checksum;
};

__device__ __forceinline__ uint64_t SecretAt(const HashMemory& memory, uint32_t byte) {
  const uint32_t word = byte / 8;
  const uint32_t shift = byte % 8 * 8;
  if (shift == 0) return memory.secret[word];
  return memory.secret[word] >> shift | memory.secret[word + 1] << (64 - shift);
}

__device__ __forceinline__ uint64_t MultiplyHalves(uint64_t value) {
  return (value & 0xffffffff) * (value >> 32);
}

__device__ __forceinline__ uint64_t MultiplyAndFold(uint64_t a, uint64_t b) {
  return (a * b) ^ __umul64hi(a, b);
}

__device__ __forceinline__ void AddStripes(const uint4 (&words)[kWords], uint32_t kibs,
                                           HashMemory* memory) {
  const uint32_t place = threadIdx.x % kThreadsPerKib;
  const uint32_t lane = place % 4 * 2;
  const bool in_last_kib = threadIdx.x / kThreadsPerKib + 1 == kibs;
  uint64_t even = 0;
  uint64_t odd = 0;
#pragma unroll
  for (uint32_t i = 0; i < kWords; ++i) {
    const uint32_t stripe = place / 4 + 2 * i;
    const uint64_t first = words[i].x | static_cast<uint64_t>(words[i].y) << 32;
    const uint64_t second = words[i].z | static_cast<uint64_t>(words[i].w) << 32;
    if (in_last_kib && stripe == kStripes - 1) {
      const uint32_t secret = kLastStripeSecret + 8 * lane;
      memory->last_stripe[lane] = MultiplyHalves(first ^ SecretAt(*memory, secret)) + second;
      memory->last_stripe[lane + 1] =
          MultiplyHalves(second ^ SecretAt(*memory, secret + 8)) + first;
    } else {
      even += MultiplyHalves(first ^ memory->secret[stripe + lane]) + second;
      odd += MultiplyHalves(second ^ memory->secret[stripe + lane + 1]) + first;
    }
  }
  memory->part[threadIdx.x][0] = even;
  memory->part[threadIdx.x][1] = odd;
}

// The checksum of a block of `bytes` bytes, a multiple of 1,024, whose words the threads hold. All
// threads of the CUDA block must call it, and all get the result.
__device__ __forceinline__ uint64_t Checksum(const uint4 (&words)[kWords], uint32_t bytes,
                                             uint64_t seed, HashMemory* memory) {
  const uint32_t thread = threadIdx.x;
  const uint32_t kibs = bytes / 1024;
  if (thread < 24) memory->secret[thread] = kSecret[thread] + (thread % 2 == 0 ? seed : 0 - seed);
  if (thread == 24) memory->secret[thread] = 0;
  __syncthreads();
  AddStripes(words, kibs, memory);
  __syncthreads();
  {
    const uint32_t kib = thread / 8;
    const uint32_t lane = thread % 8;
    const uint32_t holder = kib * kThreadsPerKib + lane / 2;
    memory->kib_sum[kib][lane] =
        memory->part[holder][lane % 2] + memory->part[holder + 4][lane % 2];
  }
  __syncthreads();
  if (thread < 8) {
    uint64_t sum = kLaneStart[thread];
    const uint64_t key = memory->secret[kScrambleSecret / 8 + thread];
    for (uint32_t kib = 0; kib + 1 < kibs; ++kib) {
      sum += memory->kib_sum[kib][thread];
      sum = (sum ^ sum >> 47 ^ key) * 0x9e3779b1;
    }
    memory->last_stripe[thread] += sum + memory->kib_sum[kibs - 1][thread];
  }
  __syncthreads();
  if (thread == 0) {
    uint64_t hash = bytes * 0x9e3779b185ebca87;
    for (uint32_t i = 0; i < 4; ++i) {
      const uint32_t secret = kMergeSecret + 16 * i;
      hash += MultiplyAndFold(memory->last_stripe[2 * i] ^ SecretAt(*memory, secret),
                              memory->last_stripe[2 * i + 1] ^ SecretAt(*memory, secret + 8));
    }
    hash = (hash ^ hash >> 37) * 0x165667919e3779f9;
    memory->checksum = hash ^ hash >> 32;
  }
  __syncthreads();
  return memory->checksum;
}

__device__ __forceinline__ uint64_t BlockSeed(const Segment& segment, const Block& block) {
  return segment.seed + block.index * kSeedStep;
}

}  // namespace weightmesh::gpu
