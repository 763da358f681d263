// Blocks of the wire format int8 (proto/byte_ranges.h). Device code for kernels.cu.
//
// A word holds 16 parameters. Each thread knows its own weights only, so the threads find the
// ranges of a block together, in shared memory, and read the weights twice.
#pragma once

#include "cuda/kernels/block_checksum.h"
#include "cuda/kernels/block_weights.h"
#include "proto/byte_ranges.h"

namespace weightmesh::gpu {

constexpr uint32_t kFoursOfBytes = 4;  // groups of 4 parameters in a word

// What the threads of a block share while they encode it.
struct EncodingMemory {
  Int8Extent extents[kInt8RangesMax];
  Int8Range ranges[kInt8RangesMax];
  Int8Encoder encoders[kInt8RangesMax];
};

// What they share while they mix it.
struct MixingMemory {
  Int8Range peer[kInt8RangesMax];
  Int8Range own[kInt8RangesMax];
};

__device__ __forceinline__ uint32_t FourBytes(const uint4& word, uint32_t four) {
  return four == 0 ? word.x : four == 1 ? word.y : four == 2 ? word.z : word.w;
}
__device__ __forceinline__ void SetFourBytes(uint4* word, uint32_t four, uint32_t bytes) {
  if (four == 0) word->x = bytes;
  if (four == 1) word->y = bytes;
  if (four == 2) word->z = bytes;
  if (four == 3) word->w = bytes;
}

// The first word with ranges; each holds two.
__device__ __forceinline__ uint32_t FirstRangeWord(const Block& block) {
  return Int8RangesOffset(block.parameters) / sizeof(uint4);
}
__device__ __forceinline__ uint4 TwoRanges(const Int8Range* ranges) {
  return uint4{Fp32Bits(ranges[0].base), Fp32Bits(ranges[0].step), Fp32Bits(ranges[1].base),
               Fp32Bits(ranges[1].step)};
}
__device__ __forceinline__ void SetTwoRanges(const uint4& word, Int8Range* ranges) {
  ranges[0] = {Fp32FromBits(word.x), Fp32FromBits(word.y)};
  ranges[1] = {Fp32FromBits(word.z), Fp32FromBits(word.w)};
}

// Extends the extents of all ranges by this thread's weights. Returns whether these are finite.
__device__ __forceinline__ bool MeasureRanges(BlockWeights weights, Int8Extent* extents) {
  bool finite = true;
  uint32_t range = 0;
  Int8Extent extent = Int8ExtentOfNone();
  // One atomic operation for all neighbours of a range.
  const auto give = [&] {
    if (extent.low > extent.high) return;
    atomicMin(&extents[range].low, extent.low);
    atomicMax(&extents[range].high, extent.high);
  };
#pragma unroll 1
  for (uint32_t i = 0; i < kWords * kFoursOfBytes; ++i) {
    const uint32_t word = FirstWord() + kThreadsPerKib * (i / kFoursOfBytes);
    weights.VisitFour<false>(16 * word + 4 * (i % kFoursOfBytes), [&](uint32_t, const float* x) {
      const int32_t ordered = OrderedBits(*x);
      if (ordered <= kOrderedMinusInfinity || ordered >= kOrderedInfinity) {
        finite = false;
        return;
      }
      if (weights.Range() != range) {
        give();
        range = weights.Range();
        extent = Int8ExtentOfNone();
      }
      extent.low = ordered < extent.low ? ordered : extent.low;
      extent.high = ordered > extent.high ? ordered : extent.high;
    });
  }
  give();
  return finite;
}

// Encodes the weights of a block. Returns whether those of this thread are finite. All threads of
// the CUDA block must call it.
__device__ __forceinline__ bool EncodeBytes(const Block& block, const Piece* pieces,
                                            const Tensor* tensors, uint4 (&words)[kWords],
                                            EncodingMemory* memory) {
  const uint32_t thread = threadIdx.x;
  const uint32_t ranges = pieces[block.first_piece + block.pieces - 1].range + 1;
  if (thread < kInt8RangesMax) memory->extents[thread] = Int8ExtentOfNone();
  __syncthreads();
  BlockWeights weights(block, pieces, tensors);
  const bool finite = MeasureRanges(weights, memory->extents);
  __syncthreads();
  if (thread < kInt8RangesMax) {
    memory->ranges[thread] = Int8Range{0, 0};
    if (thread < ranges) {
      memory->ranges[thread] = MakeInt8Range(memory->extents[thread]);
      memory->encoders[thread] = MakeInt8Encoder(memory->ranges[thread]);
    }
  }
  __syncthreads();
#pragma unroll
  for (uint32_t i = 0; i < kWords; ++i) {
    const uint32_t word = FirstWord() + kThreadsPerKib * i;
    const uint32_t range = 2 * (word - FirstRangeWord(block));
    words[i] = uint4{0, 0, 0, 0};
    if (word >= FirstRangeWord(block)) {
      if (range < kInt8RangesMax) words[i] = TwoRanges(memory->ranges + range);
      continue;
    }
#pragma unroll
    for (uint32_t four = 0; four < kFoursOfBytes; ++four) {
      uint32_t bytes = 0;
      weights.VisitFour<false>(16 * word + 4 * four, [&](uint32_t k, const float* x) {
        const int8_t byte = Int8ByteOf(memory->encoders[weights.Range()], *x);
        bytes |= static_cast<uint32_t>(static_cast<uint8_t>(byte)) << 8 * k;
      });
      SetFourBytes(&words[i], four, bytes);
    }
  }
  return finite;
}

// Mixes a verified block. `own_slot` may be null: then the own term is the weights' value. Returns
// the sum of this thread's squared differences. All threads of the CUDA block must call it.
__device__ __forceinline__ float MixBytes(const Block& block, const Piece* pieces,
                                          const Tensor* tensors, const uint4 (&peer_words)[kWords],
                                          const uint8_t* own_slot, float alpha, MixMode mode,
                                          MixingMemory* memory) {
  const bool has_own = mode == MixMode::kMix && own_slot != nullptr;
  const uint4* const own = reinterpret_cast<const uint4*>(own_slot + block.data);
#pragma unroll
  for (uint32_t i = 0; i < kWords; ++i) {
    const uint32_t word = FirstWord() + kThreadsPerKib * i;
    const uint32_t range = 2 * (word - FirstRangeWord(block));
    const bool is_there = word >= FirstRangeWord(block) && word * sizeof(uint4) < block.bytes;
    if (!is_there || range >= kInt8RangesMax) continue;
    SetTwoRanges(peer_words[i], memory->peer + range);
    if (has_own) SetTwoRanges(__ldcs(own + word), memory->own + range);
  }
  __syncthreads();
  BlockWeights weights(block, pieces, tensors);
  float sum = 0;
#pragma unroll
  for (uint32_t i = 0; i < kWords; ++i) {
    const uint32_t word = FirstWord() + kThreadsPerKib * i;
    if (16 * word >= block.parameters) continue;
    const uint4 own_word = has_own ? __ldcs(own + word) : uint4{0, 0, 0, 0};
#pragma unroll
    for (uint32_t four = 0; four < kFoursOfBytes; ++four) {
      const uint32_t peer_bytes = FourBytes(peer_words[i], four);
      const uint32_t own_bytes = FourBytes(own_word, four);
      weights.VisitFour<true>(16 * word + 4 * four, [&](uint32_t k, float* x) {
        const Int8Range range = memory->peer[weights.Range()];
        float peer = Int8ValueOf(range, static_cast<int8_t>(peer_bytes >> 8 * k));
        float from = *x;
        if (has_own && !weights.IsStatistic()) {
          from = Int8ValueOf(memory->own[weights.Range()], static_cast<int8_t>(own_bytes >> 8 * k));
        } else if (mode == MixMode::kMix) {
          peer = Int8NearestTo(from, peer, range.step);
        }
        *x = MixOne(*x, peer, from, alpha, mode, &sum);
      });
    }
  }
  return sum;
}

}  // namespace weightmesh::gpu
