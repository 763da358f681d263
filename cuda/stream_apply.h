// The CUDA kernels that end the sync round of one fragment of the model: they decode the peers'
// values, average them, and apply the outer step. client/src/weights/streamer.h has the formulas,
// and host_streamer.cc there gives the same bits on the CPU. Included by kernels.cu.
#pragma once

#include "cuda/block_checksum.h"
#include "cuda/block_weights.h"
#include "cuda/stream_threads.h"

namespace weightmesh::gpu {

// Verifies one block of one peer: element blockIdx.x of `blocks_bad`.
__device__ __forceinline__ void VerifyStreamBlock(const StreamCall& call) {
  __shared__ HashMemory memory;
  const Block block = ReadElement(call.blocks + blockIdx.x / call.peers);
  Segment* const row = call.rows + blockIdx.x % call.peers * call.segments + block.segment;
  const uint8_t* const peer = ReadElement(&row->peer);
  if (peer == nullptr) return;
  const uint64_t seal_word =
      __ldcs(reinterpret_cast<const unsigned long long*>(peer + ReadElement(&row->seal)));
  const uint64_t right = __ldcs(reinterpret_cast<const unsigned long long*>(peer + block.checksum));
  uint4 words[kWords];
  ReadWords(peer + block.data, block.bytes, words);
  const uint64_t seed = ReadElement(&row->seed) + block.index * kSeedStep;
  const uint64_t checksum = Checksum(words, block.bytes, seed, &memory);
  if (threadIdx.x != 0) return;
  if (block.index == 0) WriteElement(&row->found_seal_word, seal_word);
  __stcs(call.blocks_bad + blockIdx.x, checksum == right ? 0 : 1);
}

// The range of one peer, in shared memory. Its wire data is fetched once, because it may have to
// cross PCIe.
struct FetchedRange {
  // Of the kStreamRangeParameters parameters among which the range lies.
  uint32_t words[kStreamRangeParameters];
  RangeHeader header;
};

// The round for range blockIdx.x. A thread has every kRangeThreads-th parameter.
class RangeRound {
 public:
  __device__ __forceinline__ RangeRound(const StreamCall& call, FetchedRange* peers)
      : call_(call),
        range_(ReadElement(call.ranges + blockIdx.x)),
        block_(ReadElement(call.blocks + range_.block)),
        own_(ReadElement(call.own_ranges + blockIdx.x)),
        peers_(peers) {}

  // All threads must call it.
  __device__ __forceinline__ void Run() {
    __shared__ float pulls[kStreamRangeParameters];
    uint32_t intact = 0;  // a bit for each peer
    for (uint32_t nth = 0; nth < call_.peers && own_.is_finite != 0; ++nth) {
      if (Fetch(nth)) intact |= 1u << nth;
    }
    __syncthreads();
    for (uint32_t i = threadIdx.x; i < range_.parameters; i += kRangeThreads) pulls[i] = 0;
    for (uint32_t nth = 0; nth < call_.peers; ++nth) {
      RangeComparison comparison = {};
      if ((intact >> nth & 1) != 0) comparison = Compare(peers_[nth], pulls);
      if (comparison.verdict == RangeVerdict::kMixed) mixed_ |= 1u << nth;
      if (threadIdx.x != 0) continue;
      WriteElement(call_.comparisons + size_t{blockIdx.x} * call_.peers + nth, comparison);
    }
    if (own_.is_finite == 0) return;
    __syncthreads();
    for (uint32_t k = 0; k < range_.pieces; ++k) {
      StepPiece(ReadElement(call_.pieces + range_.first_piece + k), pulls);
    }
  }

 private:
  static constexpr uint32_t kPerThread = kStreamRangeParameters / kRangeThreads;

  // Returns false if the peer's block has not arrived intact.
  __device__ __forceinline__ bool Fetch(uint32_t nth) const {
    const Segment row = ReadElement(call_.rows + nth * call_.segments + block_.segment);
    if (row.peer == nullptr || row.found_seal_word != row.seal_word) return false;
    if (__ldcs(call_.blocks_bad + range_.block * call_.peers + nth) != 0) return false;
    const uint8_t* const data = row.peer + block_.data;
    // Whole rows of 64 bytes, in words of 16 bytes.
    const uint32_t begin = range_.first * call_.bits / 512 * 4;
    const uint32_t end = ((range_.first + range_.parameters) * call_.bits + 511) / 512 * 4;
    for (uint32_t word = begin + threadIdx.x; word < end; word += kRangeThreads) {
      const uint4 four = __ldcs(reinterpret_cast<const uint4*>(data) + word);
      uint32_t* const to = peers_[nth].words + 4 * word % kStreamRangeParameters;
      to[0] = four.x;
      to[1] = four.y;
      to[2] = four.z;
      to[3] = four.w;
    }
    if (threadIdx.x == 0 && call_.bits <= 8) {
      peers_[nth].header = ReadElement(reinterpret_cast<const RangeHeader*>(data + block_.headers) +
                                       (blockIdx.x - block_.first_range));
    }
    return true;
  }

  // `parameter` counts from the start of the block, here and below.
  __device__ __forceinline__ uint32_t CodeOf(const FetchedRange& peer, uint32_t parameter) const {
    const uint32_t place = call_.is_modulo != 0
                               ? CodePlace(call_.bits, parameter, block_.parameters)
                               : parameter * call_.bits;
    return peer.words[place / 32 % kStreamRangeParameters] >> place % 32 & ~0u >> (32 - call_.bits);
  }
  __device__ __forceinline__ float YOf(uint32_t parameter) const {
    return __ldcs(call_.y + block_.first + parameter);
  }

  // Q(y) - Q(y_peer), with a wire that is not modulo.
  __device__ __forceinline__ float PlainPull(const FetchedRange& peer, uint32_t parameter) const {
    const uint32_t code = CodeOf(peer, parameter);
    const float y = YOf(parameter);
    if (call_.bits == 32) return __fsub_rn(y, Fp32FromBits(code));
    if (call_.bits == 16) {
      return __fsub_rn(Fp32FromBits(RoundToBf16(y) << 16), Fp32FromBits(code << 16));
    }
    const Int8Range own = Int8RangeOf(own_.header);
    return __fsub_rn(Int8ValueOf(own, Int8ByteOf(MakeInt8Encoder(own), y)),
                     Int8ValueOf(Int8RangeOf(peer.header), static_cast<int8_t>(code)));
  }

  // Adds the peer's pulls to `pulls` if it is to be mixed. All threads must call it.
  __device__ __forceinline__ RangeComparison Compare(const FetchedRange& peer, float* pulls) const {
    const bool is_modulo = call_.is_modulo != 0;
    const ModuloGrid ours = GridOfScale(own_.header.scale);
    const ModuloGrid theirs = GridOfScale(peer.header.scale);
    RangeTotals totals = NoTotals();
    float found[kPerThread];
#pragma unroll
    for (uint32_t k = 0; k < kPerThread; ++k) {
      const uint32_t parameter = range_.first + threadIdx.x + k * kRangeThreads;
      found[k] = 0;
      if (parameter >= range_.first + range_.parameters) continue;
      if (is_modulo) {
        const float y = YOf(parameter);
        const uint32_t whole = NearestWhole(theirs, call_.bits, CodeOf(peer, parameter), y);
        found[k] = __fsub_rn(HalfValueOf(ours, WholeOf(ours, y)), HalfValueOf(theirs, whole));
        totals.check += CheckTerm(call_.bits, parameter, whole);
      } else {
        found[k] = PlainPull(peer, parameter);
      }
      totals.largest = LargerOf(totals.largest, MagnitudeBits(found[k]));
      totals.squared += SquareOf(found[k]);
    }
    totals = TotalsOfThreads(totals);
    const float largest = Fp32FromBits(static_cast<uint32_t>(totals.largest));
    const RangeComparison comparison =
        is_modulo ? CompareModulo(ours, peer.header, {totals.check, largest, totals.squared})
                  : RangeComparison{RangeVerdict::kMixed, 0, 0, totals.squared};
    if (comparison.verdict != RangeVerdict::kMixed) return comparison;
#pragma unroll
    for (uint32_t k = 0; k < kPerThread; ++k) {
      const uint32_t i = threadIdx.x + k * kRangeThreads;
      if (i < range_.parameters) pulls[i] = __fadd_rn(pulls[i], found[k]);
    }
    return comparison;
  }

  __device__ __forceinline__ void StepPiece(const StreamPiece& piece, const float* pulls) const {
    float* const weights = WeightsOf(call_, piece);
    const OuterStep outer_step = ReadElement(call_.outer + piece.tensor);
    const bool has_distant_partner = __ldcs(&call_.rows[block_.segment].has_distant_partner) != 0;
    for (uint32_t i = threadIdx.x; i < piece.parameters; i += kRangeThreads) {
      const uint32_t parameter = piece.first + i;
      float* const outer = call_.s + block_.first + parameter;
      const float y = YOf(parameter);
      float x = __ldcs(weights + i);
      float s = 0;
      if (piece.is_statistic != 0) {
        StatisticStep step(y, call_.factors.alpha);
        for (uint32_t nth = 0; nth < call_.peers; ++nth) {
          if ((mixed_ >> nth & 1) == 0) continue;
          step.Add(IntervalOfCode(call_.bits, call_.is_modulo != 0, peers_[nth].header,
                                  CodeOf(peers_[nth], parameter), y));
        }
        step.Finish(&s, &x);
      } else {
        const float pull = pulls[parameter - range_.first];
        s = __ldcs(outer);
        if (has_distant_partner) s = FollowPull(call_.factors, pull, s);
        StepWeight(call_.factors, outer_step, outer_step.rate == 1, outer_step.replaces != 0, y,
                   pull, &s, &x);
      }
      __stcs(outer, s);
      __stcs(weights + i, x);
    }
  }

  const StreamCall& call_;
  const StreamRange range_;
  const Block block_;
  const OwnRange own_;
  FetchedRange* const peers_;
  uint32_t mixed_ = 0;  // a bit for each peer
};

__device__ __forceinline__ void ApplyRange(const StreamCall& call) {
  __shared__ FetchedRange peers[kStreamPeersMax];
  RangeRound(call, peers).Run();
}

}  // namespace weightmesh::gpu
