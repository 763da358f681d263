// The CUDA kernels that end a sync round in a run that sends one *fragment* of the model per round.
// VerifyStreamBlock checks the peers' data. ApplyRange then decodes it, averages, and takes the
// outer optimizer's step. client/src/weights/streamer.h has the formulas, and host_streamer.cc
// there gives the same bits on the CPU. Included by kernels.cu.
//
// Terms:
// - x is the trainer's weights, y the fragment as it was published, and s the *outer buffer*: the
//   outer optimizer's state, one value per weight, which trails the average.
// - For the transfer, a fragment is cut into *segments*, each fetched separately, and those into
//   *blocks*, each with a checksum. A *range* is up to 2,048 values of a block that share one
//   quantization header, and a *piece* is the part of one tensor in a range.
// - The *wire* is the number format on the network. The *modulo* wires (mod8, mod4) send only the
//   low bits of each quantized weight, and the receiver takes the high bits from its own. That
//   works only if the two are within a distance called the *reach*.
// - A *pull* is Q(y) - Q(y_peer), where Q is the wire's rounding. A *code* is a weight's wire bits.
// - A *row* describes one segment of one peer. Its *seal word* names the sender and the round.
//
// With w = y - alpha · (the sum of the pulls), which is the average, the outer step (StepWeight) is
//
//   e = w - s;   s += rate · e;   x moves to w + lead · e
//
// The host has chosen `rate` and `lead` for each tensor. `call` holds the addresses of all tables,
// and ReadElement and WriteElement copy one entry. The kernels report to the host through
// `blocks_bad` and `comparisons`.
#pragma once

#include "cuda/kernels/block_checksum.h"
#include "cuda/kernels/block_weights.h"
#include "cuda/kernels/stream_threads.h"

namespace weightmesh::gpu {

// Verifies the checksum of one block of one peer, and writes element blockIdx.x of `blocks_bad`.
// The first block of a segment also fetches the seal word.
__device__ __forceinline__ void VerifyStreamBlock(const StreamCall& call) {
  __shared__ HashMemory memory;
  const Block block = ReadElement(call.blocks + blockIdx.x / call.peers);
  Segment* const row = call.rows + blockIdx.x % call.peers * call.segments + block.segment;
  const uint8_t* const peer = ReadElement(&row->peer);
  // Nothing has arrived from this peer for the segment.
  if (peer == nullptr) return;
  const uint64_t seal_word =
      __ldcs(reinterpret_cast<const unsigned long long*>(peer + ReadElement(&row->seal)));
  const uint64_t stored_checksum =
      __ldcs(reinterpret_cast<const unsigned long long*>(peer + block.checksum));
  uint4 words[kWords];
  ReadWords(peer + block.data, block.bytes, words);
  const uint64_t seed = ReadElement(&row->seed) + block.index * kSeedStep;
  const uint64_t checksum = Checksum(words, block.bytes, seed, &memory);
  if (threadIdx.x != 0) return;
  if (block.index == 0) WriteElement(&row->found_seal_word, seal_word);
  __stcs(call.blocks_bad + blockIdx.x, checksum == stored_checksum ? 0 : 1);
}

// The range of one peer, in shared memory. Its wire data is fetched once, because it may have to
// cross PCIe.
struct FetchedRange {
  // The block's words, at their index modulo this size. A range has at most this many.
  uint32_t words[kStreamRangeParameters];
  RangeHeader header;
};

// Averages the range blockIdx.x, and takes its outer step. Each thread handles every
// kRangeThreads-th parameter.
class RangeRound {
 public:
  __device__ __forceinline__ RangeRound(const StreamCall& call, FetchedRange* peers)
      : call_(call),
        range_(ReadElement(call.ranges + blockIdx.x)),
        block_(ReadElement(call.blocks + range_.block)),
        own_(ReadElement(call.own_ranges + blockIdx.x)),
        peers_(peers) {}

  // Fetches the peers' data, sums the pulls of those that are usable, and steps each piece. All
  // threads must call it.
  __device__ __forceinline__ void Run() {
    __shared__ float pulls[kStreamRangeParameters];
    // If the own range has NaN or infinity, nothing is fetched, and the weights stay as they are.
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

  // Copies the `nth` peer's range into shared memory. Returns false if its block has not arrived
  // intact.
  __device__ __forceinline__ bool Fetch(uint32_t nth) const {
    const Segment row = ReadElement(call_.rows + nth * call_.segments + block_.segment);
    // Another seal word than the expected one means another sender or round, or values that are not
    // finite.
    if (row.peer == nullptr || row.found_seal_word != row.seal_word) return false;
    if (__ldcs(call_.blocks_bad + range_.block * call_.peers + nth) != 0) return false;
    const uint8_t* const data = row.peer + block_.data;
    // A modulo wire interleaves its codes within 64 bytes (512 bits). So the range is widened to
    // multiples of that, and counted in loads of 16 bytes.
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

  // Extracts one weight's code. `parameter` counts from the start of the block, here and below.
  __device__ __forceinline__ uint32_t CodeOf(const FetchedRange& peer, uint32_t parameter) const {
    const uint32_t place = call_.is_modulo != 0
                               ? CodePlace(call_.bits, parameter, block_.parameters)
                               : parameter * call_.bits;
    const uint32_t word = peer.words[place / 32 % kStreamRangeParameters];
    const uint32_t mask = ~0u >> (32 - call_.bits);
    return (word >> (place % 32)) & mask;
  }
  __device__ __forceinline__ float YOf(uint32_t parameter) const {
    return __ldcs(call_.y + block_.first + parameter);
  }

  // The pull of one weight in fp32, bf16 or int8.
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

  // Computes one peer's pulls, and adds them to `pulls` if they are usable. On a modulo wire each
  // is half the difference, and they are usable only if the decoded high bits match the check in
  // the peer's header. All threads must call it.
  __device__ __forceinline__ RangeComparison Compare(const FetchedRange& peer, float* pulls) const {
    const bool is_modulo = call_.is_modulo != 0;
    const ModuloGrid ours = GridOfScale(own_.header.scale);
    const ModuloGrid theirs = GridOfScale(peer.header.scale);
    RangeTotals totals = NoTotals();
    float own_pulls[kPerThread];
#pragma unroll
    for (uint32_t k = 0; k < kPerThread; ++k) {
      const uint32_t parameter = range_.first + threadIdx.x + k * kRangeThreads;
      own_pulls[k] = 0;
      if (parameter >= range_.first + range_.parameters) continue;
      if (is_modulo) {
        const float y = YOf(parameter);
        const uint32_t whole = NearestWhole(theirs, call_.bits, CodeOf(peer, parameter), y);
        own_pulls[k] = __fsub_rn(HalfValueOf(ours, WholeOf(ours, y)), HalfValueOf(theirs, whole));
        totals.check += CheckTerm(call_.bits, parameter, whole);
      } else {
        own_pulls[k] = PlainPull(peer, parameter);
      }
      totals.largest = LargerOf(totals.largest, MagnitudeBits(own_pulls[k]));
      totals.squared += SquareOf(own_pulls[k]);
    }
    // Sums over the CUDA block. The verdict kMixed below means that the peer's values are usable.
    totals = TotalsOfThreads(totals);
    const float largest = Fp32FromBits(static_cast<uint32_t>(totals.largest));
    const RangeComparison comparison =
        is_modulo ? CompareModulo(ours, peer.header, {totals.check, largest, totals.squared})
                  : RangeComparison{RangeVerdict::kMixed, 0, 0, totals.squared};
    if (comparison.verdict != RangeVerdict::kMixed) return comparison;
#pragma unroll
    for (uint32_t k = 0; k < kPerThread; ++k) {
      const uint32_t i = threadIdx.x + k * kRangeThreads;
      if (i < range_.parameters) pulls[i] = __fadd_rn(pulls[i], own_pulls[k]);
    }
    return comparison;
  }

  // Updates x and s of one piece. A *statistic*, such as a running variance, is only averaged. The
  // pull of a *distant* peer, which is on a slow link, gets no momentum.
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
        // Each peer counts with the value nearest to y that its rounded code allows.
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
  uint32_t mixed_ = 0;  // a bit for each peer whose pulls are used
};

__device__ __forceinline__ void ApplyRange(const StreamCall& call) {
  __shared__ FetchedRange peers[kStreamPeersMax];
  RangeRound(call, peers).Run();
}

}  // namespace weightmesh::gpu
