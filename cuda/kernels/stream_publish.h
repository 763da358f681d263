// The CUDA kernels that *publish* one fragment of the model, in a run that sends one fragment per
// sync round. They quantize its weights into the buffer that peers read (the *slot*).
// client/src/weights/host_streamer.cc gives the same bits on the CPU. Included by kernels.cu.
//
// First MeasurePiece runs, from whose results the host chooses each range's quantization header.
// CheckRange then completes the headers, and EncodeStreamBlock writes the data.
//
// Terms:
// - x is the trainer's weights, y the fragment as it was published, and s the *outer buffer*: the
//   outer optimizer's state, one value per weight, which trails the average.
// - For the transfer, a fragment is cut into *segments*, each fetched separately, and those into
//   *blocks*, each with a checksum. A *range* is up to 2,048 values of a block that share one
//   quantization header, and a *piece* is the part of one tensor in a range.
// - The *wire* is the number format on the network, and a *code* is a weight's bits in it. The
//   *modulo* wires (mod8, mod4) send only the low bits of each weight's integer (its *whole*). A
//   *check* of the high bits lets the receiver verify that it has restored them correctly.
//
// `call` holds the addresses of all tables, and ReadElement and WriteElement copy one entry.
#pragma once

#include "cuda/kernels/block_checksum.h"
#include "cuda/kernels/block_weights.h"
#include "cuda/kernels/byte_blocks.h"
#include "cuda/kernels/stream_threads.h"

namespace weightmesh::gpu {

// Copies the piece blockIdx.x from x to y, and finds its extremes and its distance from s.
__device__ __forceinline__ void MeasurePiece(const StreamCall& call) {
  const StreamPiece piece = ReadElement(call.pieces + blockIdx.x);
  const uint64_t first = ReadElement(&call.blocks[piece.block].first) + piece.first;
  const float* const x = WeightsOf(call, piece);
  // RangeTotals collects a thread's sums and extremes, and TotalsOfThreads reduces them over the
  // CUDA block. Extremes are held as integers that sort like the floats.
  RangeTotals totals = NoTotals();
#pragma unroll 4
  for (uint32_t i = threadIdx.x; i < piece.parameters; i += kRangeThreads) {
    const float y = __ldcs(x + i);
    const float move = __fsub_rn(y, __ldcs(call.s + first + i));
    __stcs(call.y + first + i, y);
    const Int8Extent extent =
        IsFinite(y) ? Int8Extent{OrderedBits(y), OrderedBits(y)} : Int8ExtentOfNone();
    AddTotals({0, MagnitudeBits(y), MagnitudeBits(move), SquareOf(move), extent}, &totals);
  }
  totals = TotalsOfThreads(totals);
  if (threadIdx.x != 0) return;
  WriteElement(call.measures + blockIdx.x,
               PieceMeasure{totals.largest, totals.move, totals.squared, __ldcs(x), totals.extent});
}

// Copies a few hundred weights of one tensor's part of the fragment, by which the host chooses its
// outer step.
__device__ __forceinline__ void SamplePart(const StreamCall& call) {
  const StreamPart part = ReadElement(call.parts + blockIdx.x);
  const float* const x = ReadElement(call.tensors + part.tensor) + part.offset;
  for (uint32_t k = threadIdx.x; k < SamplesOf(part.parameters); k += kRangeThreads) {
    __stcs(call.samples + part.first_sample + k, __ldcs(x + SamplePlace(part.parameters, k)));
  }
}

// Computes the check of the range blockIdx.x, and puts it into its header. Only for a modulo wire.
__device__ __forceinline__ void CheckRange(const StreamCall& call) {
  const StreamRange range = ReadElement(call.ranges + blockIdx.x);
  OwnRange* const own = call.own_ranges + blockIdx.x;
  // A range with NaN or infinity has no valid codes, and so no check.
  if (__ldcs(&own->is_finite) == 0) return;
  // The grid is the range's quantization step.
  const ModuloGrid grid = GridOfScale(__ldcs(&own->header.scale));
  const float* const y = call.y + ReadElement(&call.blocks[range.block].first);
  RangeTotals totals = NoTotals();
  for (uint32_t i = range.first + threadIdx.x; i < range.first + range.parameters;
       i += kRangeThreads) {
    totals.check += CheckTerm(call.bits, i, WholeOf(grid, __ldcs(y + i)));
  }
  totals = TotalsOfThreads(totals);
  if (threadIdx.x == 0) __stcs(&own->header.check, totals.check);
}

// The ranges of a block, in shared memory.
struct BlockRanges {
  uint32_t ends[kInt8RangesMax];  // the index in the block at which each range ends
  OwnRange own[kInt8RangesMax];
};

// Computes any 32-bit word of a block's data, so that each thread can produce the words that it
// will checksum. A block is its codes, and then two words for each range's header.
class BlockEncoder {
 public:
  __device__ __forceinline__ BlockEncoder(const StreamCall& call, const Block& block,
                                          const BlockRanges* ranges)
      : y_(call.y + block.first),
        bits_(call.bits),
        is_modulo_(call.is_modulo != 0),
        parameters_(block.parameters),
        first_header_word_(block.headers / 4),
        ranges_count_(block.ranges),
        ranges_(ranges) {}

  __device__ __forceinline__ uint32_t Word(uint32_t number) {
    if (bits_ <= 8 && number >= first_header_word_) {
      const uint32_t range = (number - first_header_word_) / 2;
      if (range >= ranges_count_) return 0;
      const RangeHeader& header = ranges_->own[range].header;
      return number % 2 == 0 ? header.scale : header.check;
    }
    // A word has `fields` codes. A modulo wire interleaves them: in each whole row of 16 words,
    // weight i is in word i mod 16. All other codes simply follow each other.
    const uint32_t fields = 32 / bits_;
    const uint32_t row_first = number / kModuloRowWords * kModuloRowWords * fields;
    const bool in_row = is_modulo_ && row_first + kModuloRowWords * fields <= parameters_;
    uint32_t parameter = in_row ? row_first + number % kModuloRowWords : number * fields;
    uint32_t word = 0;
#pragma unroll 1
    for (uint32_t field = 0; field < fields && parameter < parameters_; ++field) {
      word |= Code(parameter) << (field * bits_);
      parameter += in_row ? kModuloRowWords : 1;
    }
    return word;
  }

 private:
  // Quantizes one weight. `parameter` counts from the start of the block.
  __device__ __forceinline__ uint32_t Code(uint32_t parameter) {
    const float y = __ldcs(y_ + parameter);
    if (bits_ == 32) return Fp32Bits(y);
    if (bits_ == 16) return RoundToBf16(y);
    if (parameter < begin_ || parameter >= end_) FindRange(parameter);
    if (!is_modulo_) return static_cast<uint8_t>(Int8ByteOf(encoder_, y));
    return is_finite_ ? WholeOf(grid_, y) & ((1u << bits_) - 1) : 0;
  }

  // Finds the parameter's range by binary search, and caches its quantization.
  __device__ __forceinline__ void FindRange(uint32_t parameter) {
    uint32_t low = 0;
    for (uint32_t high = ranges_count_ - 1; low < high;) {
      const uint32_t middle = (low + high) / 2;
      if (parameter < ranges_->ends[middle]) {
        high = middle;
      } else {
        low = middle + 1;
      }
    }
    begin_ = low == 0 ? 0 : ranges_->ends[low - 1];
    end_ = ranges_->ends[low];
    const OwnRange& own = ranges_->own[low];
    is_finite_ = own.is_finite != 0;
    if (is_modulo_) {
      grid_ = GridOfScale(own.header.scale);
    } else {
      encoder_ = MakeInt8Encoder(Int8RangeOf(own.header));
    }
  }

  const float* const y_;
  const uint32_t bits_;
  const bool is_modulo_;
  const uint32_t parameters_;
  const uint32_t first_header_word_;
  const uint32_t ranges_count_;
  const BlockRanges* const ranges_;
  // The range of the last parameter.
  uint32_t begin_ = 0;
  uint32_t end_ = 0;
  bool is_finite_ = false;
  ModuloGrid grid_ = {};
  Int8Encoder encoder_ = {};
};

// Writes the block blockIdx.x into the slot, with its checksum. The first block of a segment also
// writes the *seal word*, which names the replica and the round.
__device__ __forceinline__ void EncodeStreamBlock(const StreamCall& call) {
  __shared__ HashMemory memory;
  __shared__ BlockRanges ranges;
  const Block block = ReadElement(call.blocks + blockIdx.x);
  if (call.bits <= 8 && threadIdx.x < block.ranges) {
    const StreamRange range = ReadElement(call.ranges + block.first_range + threadIdx.x);
    ranges.ends[threadIdx.x] = range.first + range.parameters;
    ranges.own[threadIdx.x] = ReadElement(call.own_ranges + block.first_range + threadIdx.x);
  }
  __syncthreads();
  // Each thread produces kWords times 16 bytes, in the order in which Checksum wants them.
  BlockEncoder encoder(call, block, &ranges);
  uint4 words[kWords];
#pragma unroll
  for (uint32_t i = 0; i < kWords; ++i) {
    const uint32_t word = FirstWord() + kThreadsPerKib * i;
    words[i] = uint4{0, 0, 0, 0};
    if (word * sizeof(uint4) >= block.bytes) continue;
#pragma unroll 1
    for (uint32_t four = 0; four < 4; ++four) {
      SetFourBytes(&words[i], four, encoder.Word(4 * word + four));
    }
    __stcs(reinterpret_cast<uint4*>(call.slot + block.data) + word, words[i]);
  }
  const Segment* const segment = call.rows + block.segment;
  const uint64_t seed = ReadElement(&segment->seed) + block.index * kSeedStep;
  const uint64_t checksum = Checksum(words, block.bytes, seed, &memory);
  if (threadIdx.x != 0) return;
  __stcs(reinterpret_cast<unsigned long long*>(call.slot + block.checksum), checksum);
  if (block.index != 0) return;
  __stcs(reinterpret_cast<unsigned long long*>(call.slot + ReadElement(&segment->seal)),
         ReadElement(&segment->seal_word));
}

}  // namespace weightmesh::gpu
