// The entry points of all CUDA kernels, and the code of those that sync a whole model. Publish
// converts the weights to the *wire* format, into the *slot* that peers read. Mix verifies a peer's
// data in the *inbox*, and averages it in. Both give the same bits as
// client/src/kernels/mix_loops.h.
//
// One CUDA block of kThreads threads works on one block of a segment, which has up to 64 KiB of
// wire data. The data is read once, into registers: 8 words of 16 bytes a thread. From there it is
// hashed, and only then used. 8 threads share a KiB, so that they read 128 bytes at a time.
//
// tests/gpu_double compiles this file for the host, too. There __ldcs and __stcs check every
// address.
#include "cuda/kernels/block_checksum.h"
#include "cuda/kernels/block_weights.h"
#include "cuda/kernels/byte_blocks.h"
#include "cuda/kernels/kernel_tables.h"
#include "cuda/kernels/stream_apply.h"
#include "cuda/kernels/stream_publish.h"
#include "cuda/kernels/update_kernels.h"

namespace weightmesh::gpu {
namespace {

// The wire formats. kFours: groups of 4 parameters in a word of 16 bytes.
struct Fp32 {
  static constexpr uint32_t kFours = 1;

  __device__ static __forceinline__ void Encode(const float4& values, uint32_t, uint4* word) {
    *word = uint4{__float_as_uint(values.x), __float_as_uint(values.y), __float_as_uint(values.z),
                  __float_as_uint(values.w)};
  }
  __device__ static __forceinline__ float4 Decode(const uint4& word, uint32_t) {
    return float4{__uint_as_float(word.x), __uint_as_float(word.y), __uint_as_float(word.z),
                  __uint_as_float(word.w)};
  }
};

struct Bf16 {
  static constexpr uint32_t kFours = 2;

  __device__ static __forceinline__ void Encode(const float4& values, uint32_t four, uint4* word) {
    const uint32_t low = RoundToBf16(values.x) | RoundToBf16(values.y) << 16;
    const uint32_t high = RoundToBf16(values.z) | RoundToBf16(values.w) << 16;
    (four == 0 ? word->x : word->z) = low;
    (four == 0 ? word->y : word->w) = high;
  }
  __device__ static __forceinline__ float4 Decode(const uint4& word, uint32_t four) {
    const uint32_t low = four == 0 ? word.x : word.z;
    const uint32_t high = four == 0 ? word.y : word.w;
    return float4{__uint_as_float(low << 16), __uint_as_float(low & 0xffff0000),
                  __uint_as_float(high << 16), __uint_as_float(high & 0xffff0000)};
  }
};

template <typename Wire>
__device__ __forceinline__ uint32_t FirstParameter(uint32_t word, uint32_t four) {
  return (word * Wire::kFours + four) * 4;
}

struct Int8 {};  // cuda/kernels/byte_blocks.h

// Encodes the weights of a block. Returns whether those of this thread are finite.
template <typename Wire>
__device__ __forceinline__ bool EncodeBlock(const Block& block, const Piece* pieces,
                                            const Tensor* tensors, uint4 (&words)[kWords]) {
  BlockWeights weights(block, pieces, tensors);
  bool finite = true;
#pragma unroll
  for (uint32_t i = 0; i < kWords; ++i) {
    const uint32_t word = FirstWord() + kThreadsPerKib * i;
#pragma unroll
    for (uint32_t four = 0; four < Wire::kFours; ++four) {
      const float4 values = weights.Load(FirstParameter<Wire>(word, four));
      finite &= IsFinite(values);
      Wire::Encode(values, four, &words[i]);
    }
  }
  return finite;
}
template <>
__device__ __forceinline__ bool EncodeBlock<Int8>(const Block& block, const Piece* pieces,
                                                  const Tensor* tensors, uint4 (&words)[kWords]) {
  __shared__ EncodingMemory memory;
  return EncodeBytes(block, pieces, tensors, words, &memory);
}

// Writes one block and its checksum into `slot`. The last block of a segment to finish also writes
// the *seal word*, which names the replica and the round, and says whether all values are finite.
// With `hashes` it only stores the checksum of each block there, and `slot` is not used.
template <typename Wire>
__device__ __forceinline__ void Publish(const Block* blocks, const Piece* pieces,
                                        const Tensor* tensors, Segment* segments, uint8_t* slot,
                                        uint64_t* hashes) {
  __shared__ HashMemory memory;
  __shared__ uint32_t non_finite;
  const Block block = blocks[blockIdx.x];
  Segment& segment = segments[block.segment];
  if (threadIdx.x == 0) non_finite = 0;
  __syncthreads();

  uint4 words[kWords];
  if (!EncodeBlock<Wire>(block, pieces, tensors, words)) non_finite = 1;
  const uint64_t checksum = Checksum(words, block.bytes, BlockSeed(segment, block), &memory);
  if (hashes != nullptr) {
    if (threadIdx.x == 0) hashes[blockIdx.x] = checksum;
    return;
  }
#pragma unroll
  for (uint32_t i = 0; i < kWords; ++i) {
    const uint32_t word = FirstWord() + kThreadsPerKib * i;
    if (word * sizeof(uint4) >= block.bytes) continue;
    __stcs(reinterpret_cast<uint4*>(slot + block.data) + word, words[i]);
  }
  if (threadIdx.x != 0) return;
  __stcs(reinterpret_cast<unsigned long long*>(slot + block.checksum), checksum);
  // The last block of the segment to come here has seen the `non_finite` flags of all others.
  if (non_finite != 0) atomicOr(&segment.non_finite, 1);
  __threadfence();
  if (atomicAdd(&segment.blocks_done, 1) + 1 != segment.blocks) return;
  const bool all_finite = atomicOr(&segment.non_finite, 0) == 0;
  __stcs(reinterpret_cast<unsigned long long*>(slot + segment.seal),
         all_finite ? segment.seal_word : segment.seal_word_non_finite);
}

// The sum over all threads of the CUDA block; only thread 0 gets it. All must call it.
__device__ __forceinline__ double SumOfThreads(double value, double (&sums)[kThreads]) {
  const uint32_t thread = threadIdx.x;
  sums[thread] = value;
  for (uint32_t left = kThreads / 8; left > 0; left /= 8) {
    __syncthreads();
    double sum = 0;
    for (uint32_t k = 0; k < 8 && thread < left; ++k) sum += sums[thread + k * left];
    if (thread < left) sums[thread] = sum;
  }
  return sums[0];
}

// Mixes the 4 parameters from `first` on. Returns the sum of their squared differences.
__device__ __forceinline__ float MixFour(const float4& peer, const float4& own, uint32_t first,
                                         uint32_t parameters, float alpha, MixMode mode,
                                         BlockWeights* weights) {
  float sum = 0;
  if (weights->in_fours()) {
    if (first >= parameters) return 0;
    float4* const address = reinterpret_cast<float4*>(weights->Address(first));
    float4 x = __ldcs(address);
    const float4 from = weights->IsStatistic() ? x : own;
    x.x = MixOne(x.x, peer.x, from.x, alpha, mode, &sum);
    x.y = MixOne(x.y, peer.y, from.y, alpha, mode, &sum);
    x.z = MixOne(x.z, peer.z, from.z, alpha, mode, &sum);
    x.w = MixOne(x.w, peer.w, from.w, alpha, mode, &sum);
    __stcs(address, x);
    return sum;
  }
#pragma unroll 1
  for (uint32_t k = 0; k < 4 && first + k < parameters; ++k) {
    weights->FindPiece(first + k);
    float* const address = weights->Address(first + k);
    const float x = __ldcs(address);
    const float from = weights->IsStatistic() ? x : Element(own, k);
    __stcs(address, MixOne(x, Element(peer, k), from, alpha, mode, &sum));
  }
  return sum;
}

// Mixes a verified block. Returns the sum of this thread's squared differences.
template <typename Wire>
__device__ __forceinline__ float MixBlock(const Block& block, const Piece* pieces,
                                          const Tensor* tensors, const uint4 (&peer_words)[kWords],
                                          const uint8_t* own_slot, float alpha, MixMode mode) {
  BlockWeights weights(block, pieces, tensors);
  const uint4* const own = reinterpret_cast<const uint4*>(own_slot + block.data);
  float sum = 0;
#pragma unroll
  for (uint32_t i = 0; i < kWords; ++i) {
    const uint32_t word = FirstWord() + kThreadsPerKib * i;
    if (word * sizeof(uint4) >= block.bytes) continue;
    const uint4 own_word = mode == MixMode::kMix ? __ldcs(own + word) : uint4{0, 0, 0, 0};
#pragma unroll
    for (uint32_t four = 0; four < Wire::kFours; ++four) {
      sum += MixFour(Wire::Decode(peer_words[i], four), Wire::Decode(own_word, four),
                     FirstParameter<Wire>(word, four), block.parameters, alpha, mode, &weights);
    }
  }
  return sum;
}
template <>
__device__ __forceinline__ float MixBlock<Int8>(const Block& block, const Piece* pieces,
                                                const Tensor* tensors,
                                                const uint4 (&peer_words)[kWords],
                                                const uint8_t* own_slot, float alpha,
                                                MixMode mode) {
  __shared__ MixingMemory memory;
  return MixBytes(block, pieces, tensors, peer_words, own_slot, alpha, mode, &memory);
}

// Checks the seal word and the checksum of a peer's block, and skips it if either is wrong. Then
// kMix computes x += alpha · (peer - own), kReplace takes the peer's values, and kVerify stops.
template <typename Wire>
__device__ __forceinline__ void Mix(const Block* blocks, const Piece* pieces, const Tensor* tensors,
                                    Segment* segments, const uint8_t* own_slot, float alpha,
                                    MixMode mode) {
  __shared__ HashMemory memory;
  __shared__ double sums[kThreads];
  const Block block = blocks[blockIdx.x];
  Segment& segment = segments[block.segment];
  if (segment.peer == nullptr) return;
  // All reads of the inbox are on their way at once, because each may have to cross PCIe.
  const uint64_t seal_word =
      __ldcs(reinterpret_cast<const unsigned long long*>(segment.peer + segment.seal));
  const uint64_t right_checksum =
      __ldcs(reinterpret_cast<const unsigned long long*>(segment.peer + block.checksum));
  uint4 peer_words[kWords];
  ReadWords(segment.peer + block.data, block.bytes, peer_words);
  if (block.index == 0 && threadIdx.x == 0) segment.found_seal_word = seal_word;
  if (seal_word != segment.seal_word) return;
  if (Checksum(peer_words, block.bytes, BlockSeed(segment, block), &memory) != right_checksum) {
    if (threadIdx.x == 0) atomicAdd(&segment.blocks_bad, 1);
    return;
  }
  if (mode == MixMode::kVerify) return;

  const float sum = MixBlock<Wire>(block, pieces, tensors, peer_words, own_slot, alpha, mode);
  const double total = SumOfThreads(sum, sums);
  if (threadIdx.x == 0 && mode == MixMode::kMix) atomicAdd(&segment.difference_squared, total);
}

}  // namespace

// The numbers in parentheses below are each kernel's memory traffic, in bytes per parameter.
// Checksums and tables add less than 0.1 %.

// Publishes all segments: reads the weights (4), writes the slot (4).
extern "C" __global__ void __launch_bounds__(kThreads, 2)
    weightmesh_publish_fp32(const Block* blocks, const Piece* pieces, const Tensor* tensors,
                            Segment* segments, uint8_t* slot, uint64_t* hashes) {
  Publish<Fp32>(blocks, pieces, tensors, segments, slot, hashes);
}

// The same: reads the weights (4), writes the slot (2).
extern "C" __global__ void __launch_bounds__(kThreads, 2)
    weightmesh_publish_bf16(const Block* blocks, const Piece* pieces, const Tensor* tensors,
                            Segment* segments, uint8_t* slot, uint64_t* hashes) {
  Publish<Bf16>(blocks, pieces, tensors, segments, slot, hashes);
}

// The same: reads the weights (8), writes the slot (1).
extern "C" __global__ void __launch_bounds__(kThreads, 1)
    weightmesh_publish_int8(const Block* blocks, const Piece* pieces, const Tensor* tensors,
                            Segment* segments, uint8_t* slot, uint64_t* hashes) {
  Publish<Int8>(blocks, pieces, tensors, segments, slot, hashes);
}

// Verifies and mixes the delivered segments: reads the inbox (4), the own slot (4) and the weights
// (4), writes the weights (4).
extern "C" __global__ void __launch_bounds__(kThreads, 2)
    weightmesh_mix_fp32(const Block* blocks, const Piece* pieces, const Tensor* tensors,
                        Segment* segments, const uint8_t* own_slot, float alpha, MixMode mode) {
  Mix<Fp32>(blocks, pieces, tensors, segments, own_slot, alpha, mode);
}

// The same: reads the inbox (2), the own slot (2) and the weights (4), writes the weights (4).
extern "C" __global__ void __launch_bounds__(kThreads, 2)
    weightmesh_mix_bf16(const Block* blocks, const Piece* pieces, const Tensor* tensors,
                        Segment* segments, const uint8_t* own_slot, float alpha, MixMode mode) {
  Mix<Bf16>(blocks, pieces, tensors, segments, own_slot, alpha, mode);
}

// The same: reads the inbox (1), the own slot (1) and the weights (4), writes the weights (4).
// Without an own slot the own term is the weights' value.
extern "C" __global__ void __launch_bounds__(kThreads, 1)
    weightmesh_mix_int8(const Block* blocks, const Piece* pieces, const Tensor* tensors,
                        Segment* segments, const uint8_t* own_slot, float alpha, MixMode mode) {
  Mix<Int8>(blocks, pieces, tensors, segments, own_slot, alpha, mode);
}

// Finds the segments that hold NaN or infinity: reads the weights (4).
extern "C" __global__ void __launch_bounds__(kThreads, 2)
    weightmesh_find_non_finite(const Block* blocks, const Piece* pieces, const Tensor* tensors,
                               Segment* segments) {
  const Block block = blocks[blockIdx.x];
  BlockWeights weights(block, pieces, tensors);
  bool finite = true;
  for (uint32_t first = threadIdx.x * 4; first < block.parameters; first += kThreads * 4) {
    finite &= IsFinite(weights.Load(first));
  }
  if (!finite) atomicOr(&segments[block.segment].non_finite, 1);
}

// The kernels of a run that syncs one fragment per round. y is the fragment as it was published, s
// the outer optimizer's buffer, and w the wire's bytes per parameter.

// For each piece: reads the weights (4) and s (4), writes y (4).
extern "C" __global__ void __launch_bounds__(kRangeThreads, 4)
    weightmesh_stream_measure(StreamCall call) {
  MeasurePiece(call);
}

// For each range: reads y (4).
extern "C" __global__ void __launch_bounds__(kRangeThreads, 4)
    weightmesh_stream_check(StreamCall call) {
  CheckRange(call);
}

// For each block: reads y (4), writes the slot (w).
extern "C" __global__ void __launch_bounds__(kThreads, 1)
    weightmesh_stream_encode(StreamCall call) {
  EncodeStreamBlock(call);
}

// For each block and peer: reads the inbox (w).
extern "C" __global__ void __launch_bounds__(kThreads, 2)
    weightmesh_stream_verify(StreamCall call) {
  VerifyStreamBlock(call);
}

// For each range: reads the inboxes (w each), y (4), s (4) and the weights (4), writes s (4) and
// the weights (4).
extern "C" __global__ void __launch_bounds__(kRangeThreads, 2)
    weightmesh_stream_apply(StreamCall call) {
  ApplyRange(call);
}

// For each part of a tensor: reads a few weights.
extern "C" __global__ void __launch_bounds__(kRangeThreads, 4)
    weightmesh_stream_sample(StreamCall call) {
  SamplePart(call);
}

// The kernels of a global model, with a CUDA block for each pass.

extern "C" __global__ void __launch_bounds__(update_code::kPassThreads, 8)
    weightmesh_apply_steps(const update_code::ApplyPass* passes) {
  update_code::ApplyToPiece(passes[blockIdx.x]);
}

extern "C" __global__ void __launch_bounds__(update_code::kPassThreads, 8)
    weightmesh_encode_updates(const update_code::EncodePass* passes,
                              update_code::Measure* measures) {
  update_code::EncodePiece(passes[blockIdx.x], &measures[blockIdx.x]);
}

}  // namespace weightmesh::gpu
