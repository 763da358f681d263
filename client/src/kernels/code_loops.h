// The portable source of the CPU loops for local_steps="auto". Each of code_kernels.cc, _avx2.cc
// and _avx512.cc includes this file, so the compiler vectorizes it for each instruction set.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// Each loop works on one *piece*, which is a *tile* of a matrix or a range of another tensor. Its
// *code* is its quantized form: a header, whose first byte is the bits per value, and then *blocks*
// of 128 values with one scale each. cuda/arithmetic/update_code.h has the arithmetic for one
// block. Below, g is the global model, and u an update. The value -0 (kPruned) in a code means that
// the weight itself is exactly 0.
//
// The trainer calls EncodeUpdates and ApplySteps on its weights. Every replica calls AddStep on g.
// The owner calls AddSummand for each update, Scale and Combine for the momentum, and then
// EncodeResult. All reach them through the table of MakeCodeKernels. A block's `largest` is the bit
// pattern of its largest magnitude, so NaN and infinity exceed the limit kLargest.
#pragma once

#include "client/src/kernels/code_kernels.h"
#include "client/src/kernels/matrix_loops.h"

namespace weightmesh::client::code_loops {

using update_code::kBlock;

// Calls work(first, count) for each block. Whole blocks get a constant count, so that their loops
// have no remainder.
template <typename Work>
[[gnu::always_inline]] static inline void ForBlocks(uint32_t count, const Work& work) {
  uint32_t first = 0;
  for (; first + kBlock <= count; first += kBlock) work(first, kBlock);
  if (first < count) work(first, count % kBlock);
}

// Prefetches the weights four blocks ahead. The rows of a tile are too short for the processor's
// own prefetching.
[[gnu::always_inline]] static inline void FetchAhead(const update_code::Tile& tile,
                                                     uint32_t first) {
  if (first + 5 * kBlock > tile.count) return;
  const float* const ahead = update_code::InPlace(tile, first + 4 * kBlock, 0);
  for (uint32_t i = 0; i < kBlock; i += 16) __builtin_prefetch(ahead + i);
}

// Quantizes the trainer's weights minus g, and measures that difference. A *band* is a list of
// tiles that lie side by side.
[[gnu::flatten]] static inline void EncodeUpdates(std::span<const update_code::EncodePass> band,
                                                  update_code::Measure* measures) {
  for (const update_code::EncodePass& pass : band) {
    update_code::Measure measure = update_code::NoMeasure();
    ForBlocks(pass.tile.count, [&](uint32_t first, uint32_t count) {
      FetchAhead(pass.tile, first);
      measure = Joined(measure, update_code::EncodeUpdate(pass, first, count));
    });
    *measures++ = measure;
  }
}

// Adds outer steps to the trainer's weights, and subtracts the replica's own update.
[[gnu::flatten]] static inline void ApplySteps(std::span<const update_code::ApplyPass> band) {
  for (const update_code::ApplyPass& pass : band) {
    ForBlocks(pass.tile.count, [&](uint32_t first, uint32_t count) {
      FetchAhead(pass.tile, first);
      update_code::ApplySteps(pass, first, count);
    });
  }
}

// Quantizes plain values. Returns false if one is not finite.
[[gnu::flatten]] static bool Encode(const float* values, uint32_t size, uint8_t* code) {
  uint8_t* block = code + sizeof(update_code::Header);
  bool is_finite = true;
  ForBlocks(size, [&](uint32_t first, uint32_t count) {
    float padded[kBlock] = {};
    memcpy(padded, values + first, count * sizeof(float));
    is_finite &=
        update_code::EncodeBlock(padded, count, code[0], block).largest <= update_code::kLargest;
    block += update_code::BlockBytes(code[0]);
  });
  return is_finite;
}

[[gnu::flatten]] static void Decode(const uint8_t* code, uint32_t size, float* values) {
  ForBlocks(size, [&](uint32_t first, uint32_t count) {
    float padded[kBlock];
    update_code::DecodeBlock(code, first, count, count == kBlock ? values + first : padded);
    if (count != kBlock) memcpy(values + first, padded, count * sizeof(float));
  });
}

// Adds an outer step to g. For a statistic, such as a running mean, the step is the new value.
[[gnu::flatten]] static void AddStep(const uint8_t* code, uint32_t size, bool is_statistic,
                                     float* global) {
  ForBlocks(size, [&](uint32_t first, uint32_t count) {
    float step[kBlock];
    update_code::DecodeBlock(code, first, count, step);
    float* const g = global + first;
    for (uint32_t i = 0; i < count; ++i) g[i] = update_code::AfterStep(g[i], step[i], is_statistic);
  });
}

// Sums of squares use this many separate accumulators, so that the order of the additions, and so
// the result, is the same with every vector width.
constexpr size_t kSquareLanes = 32;

[[gnu::always_inline]] static inline void AddSquares(const float* values, size_t count,
                                                     double* __restrict lanes) {
  for (; count >= kSquareLanes; count -= kSquareLanes, values += kSquareLanes) {
    for (size_t k = 0; k < kSquareLanes; ++k) lanes[k] += double{values[k]} * values[k];
  }
  for (size_t k = 0; k < count; ++k) lanes[k] += double{values[k]} * values[k];
}

static double SumOfLanes(const double* lanes) {
  double sum = 0;
  for (size_t k = 0; k < kSquareLanes; ++k) sum += lanes[k];
  return sum;
}

static double SumOfSquares(const float* values, size_t count) {
  double lanes[kSquareLanes] = {};
  AddSquares(values, count, lanes);
  return SumOfLanes(lanes);
}

[[gnu::flatten]] static double SquaresOfCode(const uint8_t* code, uint32_t size) {
  double lanes[kSquareLanes] = {};
  ForBlocks(size, [&](uint32_t first, uint32_t count) {
    float values[kBlock];
    update_code::DecodeBlock(code, first, count, values);
    AddSquares(values, count, lanes);
  });
  return SumOfLanes(lanes);
}

// Adds one replica's update u to the owner's sums: to `mean`, and without its weight decay to
// `trained`, from which the momentum is computed. A weight stays `pruned` only if all updates say
// so. Returns the sum of squares of u without the decay, or 0 if there is no decay.
// `share` and `factor` are the update's weights in those two sums, and `decay` is the fraction of g
// that weight decay has removed.
[[gnu::flatten]] static double AddSummand(const Summand& given) {
  const Summand part = given;  // a local copy, so the compiler knows that no store changes it
  double lanes[kSquareLanes] = {};
  ForBlocks(part.count, [&](uint32_t first, uint32_t count) {
    float u[kBlock];
    update_code::DecodeBlock(part.code, first, count, u);
    const auto is_zero = [&](uint32_t i) { return Fp32Bits(u[i]) == update_code::kPruned; };
    const float* const g = part.global + first;
    float* const mean = part.mean + first;
    uint8_t* const pruned = part.pruned + first;
    for (uint32_t i = 0; i < count; ++i) pruned[i] &= is_zero(i) ? 1 : 0;
    // With a `zero_share`, a pruned weight enters the mean as the update -g, which takes it to 0.
    for (uint32_t i = 0; part.zero_share != 0 && i < count; ++i)
      mean[i] -= (is_zero(i) ? part.zero_share : 0) * g[i];
    for (uint32_t i = 0; i < count; ++i) mean[i] += part.share * u[i];
    if (part.trained == nullptr) return;
    if (part.decay != 0) {
      for (uint32_t i = 0; i < count; ++i) u[i] += part.decay * g[i];
      AddSquares(u, count, lanes);
    }
    float* const trained = part.trained + first;
    for (uint32_t i = 0; i < count; ++i) trained[i] += part.factor * u[i];
  });
  return SumOfLanes(lanes);
}

// Quantizes an outer step with error feedback: the code gets `sent` plus the error that earlier
// steps have left (`residual`, in bf16), and `residual` keeps what this code fails to carry of
// `full`. Returns false if a value is not finite. `full` is what should arrive in the end, and
// usually equals `sent`. A pruned weight has no residual.
[[gnu::flatten]] static bool EncodeResult(const Outgoing& given) {
  const Outgoing result = given;
  const uint32_t bits = result.code[0];
  uint8_t* block = result.code + sizeof(update_code::Header);
  bool is_finite = true;
  ForBlocks(result.count, [&](uint32_t first, uint32_t count) {
    uint16_t nothing[kBlock];
    if (result.residual == nullptr) memset(nothing, 0, sizeof nothing);
    uint16_t* __restrict const residual =
        result.residual != nullptr ? result.residual + first : nothing;
    const uint8_t* const pruned = result.pruned + first;
    const float* const sent = result.sent + first;
    const float* const full = result.full + first;
    float values[kBlock];
    for (uint32_t i = 0; i < count; ++i) {
      // Adding 0 turns -0 into +0, so that only pruned weights are encoded as kPruned.
      const uint32_t sum = Fp32Bits(sent[i] + Fp32FromBits(uint32_t{residual[i]} << 16) + 0.0F);
      const uint32_t kept = pruned[i] - 1U;  // a mask, which vectorizes better than a branch
      values[i] = Fp32FromBits((sum & kept) | (update_code::kPruned & ~kept));
    }
    for (uint32_t i = count; i < kBlock; ++i) values[i] = 0;
    is_finite &=
        update_code::EncodeBlock(values, count, bits, block).largest <= update_code::kLargest;
    block += update_code::BlockBytes(bits);
    update_code::DecodeBlock(result.code, first, count, values);
    for (uint32_t i = 0; i < count; ++i) {
      const float rest = Fp32FromBits(uint32_t{residual[i]} << 16) + full[i] - values[i];
      const uint32_t rounded_to_bf16 = (Fp32Bits(rest) + 0x8000) >> 16;
      const uint32_t kept = pruned[i] - 1U;
      residual[i] = static_cast<uint16_t>(rounded_to_bf16 & kept);
    }
  });
  return is_finite;
}

// Multiplies by `factor`. Values up to `negligible` become 0, so a fading momentum ends there.
static void Scale(float factor, float negligible, float* values, size_t count) {
  for (size_t i = 0; i < count; ++i)
    values[i] = factor * (fabsf(values[i]) > negligible ? values[i] : 0);
}

static void Combine(float a, const float* x, float b, const float* y, float* sum, size_t count) {
  for (size_t i = 0; i < count; ++i) sum[i] = a * x[i] + b * y[i];
}

// Builds the table of all loops. The caller supplies the two passes over the trainer's weights,
// because AVX2 has hand-vectorized versions of them.
static constexpr CodeKernels MakeCodeKernels(decltype(EncodeUpdates)* encode,
                                             decltype(ApplySteps)* apply) {
  return {.encode_updates = encode,
          .apply_steps = apply,
          .encode = Encode,
          .decode = Decode,
          .add_step = AddStep,
          .sum_of_squares = SumOfSquares,
          .squares_of_code = SquaresOfCode,
          .add_summand = AddSummand,
          .encode_result = EncodeResult,
          .scale = Scale,
          .combine = Combine,
          .filter_spectrum = matrix_loops::FilterSpectrum};
}

}  // namespace weightmesh::client::code_loops
