// The weights of a block, and the mix of one of them. Device code for kernels.cu.
#pragma once

#include "cuda/kernels/device_language.h"
#include "cuda/kernels/kernel_tables.h"

namespace weightmesh::gpu {

// Four parameters that follow one another in a block. The elements are named, and never indexed by
// a variable, so that they stay in registers.
__device__ __forceinline__ float Element(const float4& four, uint32_t k) {
  return k == 0 ? four.x : k == 1 ? four.y : k == 2 ? four.z : four.w;
}
__device__ __forceinline__ void SetElement(float4* four, uint32_t k, float value) {
  if (k == 0) four->x = value;
  if (k == 1) four->y = value;
  if (k == 2) four->z = value;
  if (k == 3) four->w = value;
}

// The weights of a block, wherever their tensors lie. A thread asks for them in ascending order.
class BlockWeights {
 public:
  __device__ __forceinline__ BlockWeights(const Block& block, const Piece* pieces,
                                          const Tensor* tensors)
      : parameters_(block.parameters),
        piece_(pieces + block.first_piece),
        last_piece_(piece_ + block.pieces - 1),
        tensors_(tensors) {
    in_fours_ = piece_->tensor == last_piece_->tensor && block.parameters % 4 == 0 &&
                reinterpret_cast<uintptr_t>(Address(0)) % sizeof(float4) == 0;
  }

  // Whether the block is a part of one tensor that can be read 16 bytes at a time.
  __device__ __forceinline__ bool in_fours() const { return in_fours_; }

  // The address of a parameter. After FindPiece(parameter), or if in_fours().
  __device__ __forceinline__ float* Address(uint32_t parameter) const {
    return tensors_[piece_->tensor].data + piece_->offset + (parameter - piece_->first);
  }
  __device__ __forceinline__ bool IsStatistic() const {
    return tensors_[piece_->tensor].is_statistic != 0;
  }
  // int8: the number of the parameter's range.
  __device__ __forceinline__ uint32_t Range() const { return piece_->range; }
  __device__ __forceinline__ void FindPiece(uint32_t parameter) {
    while (piece_ != last_piece_ && (piece_ + 1)->first <= parameter) ++piece_;
  }

  // Four parameters; those from the end of the block on are 0.
  __device__ __forceinline__ float4 Load(uint32_t first) {
    float4 four = {0, 0, 0, 0};
    if (in_fours_) {
      if (first < parameters_) four = __ldcs(reinterpret_cast<const float4*>(Address(first)));
      return four;
    }
#pragma unroll 1
    for (uint32_t k = 0; k < 4 && first + k < parameters_; ++k) {
      FindPiece(first + k);
      SetElement(&four, k, __ldcs(Address(first + k)));
    }
    return four;
  }

  // Calls visit(k, &x) for each parameter first + k of four, where x is the weight; those from the
  // end of the block on are left out. Meanwhile the other functions answer for this parameter.
  // kStore: writes x back.
  template <bool kStore, typename Visit>
  __device__ __forceinline__ void VisitFour(uint32_t first, const Visit& visit) {
    if (first >= parameters_) return;
    if (in_fours_) {
      FindPiece(first);
      float4* const address = reinterpret_cast<float4*>(Address(first));
      float4 four = __ldcs(address);
      visit(0, &four.x);
      visit(1, &four.y);
      visit(2, &four.z);
      visit(3, &four.w);
      if (kStore) __stcs(address, four);
      return;
    }
#pragma unroll 1
    for (uint32_t k = 0; k < 4 && first + k < parameters_; ++k) {
      FindPiece(first + k);
      float* const address = Address(first + k);
      float x = __ldcs(address);
      visit(k, &x);
      if (kStore) __stcs(address, x);
    }
  }

 private:
  const uint32_t parameters_;
  const Piece* piece_;
  const Piece* const last_piece_;
  const Tensor* const tensors_;
  bool in_fours_;
};

constexpr uint32_t kFp32Exponent = 0x7f800000;
constexpr uint32_t kFp32Magnitude = 0x7fffffff;

__device__ __forceinline__ bool IsFinite(float value) {
  return (__float_as_uint(value) & kFp32Exponent) != kFp32Exponent;
}
__device__ __forceinline__ bool IsFinite(const float4& four) {
  return IsFinite(four.x) && IsFinite(four.y) && IsFinite(four.z) && IsFinite(four.w);
}

// Rounds to nearest even. NaN stays NaN, and what is finite stays finite.
__device__ __forceinline__ uint32_t RoundToBf16(float value) {
  const uint32_t bits = __float_as_uint(value);
  const uint32_t magnitude = bits & kFp32Magnitude;
  if (magnitude > kFp32Exponent) return bits >> 16 | 0x0040;
  const uint32_t nearest_even = (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
  return nearest_even - (magnitude >= 0x7f7f8000 && magnitude < kFp32Exponent ? 1 : 0);
}

// The square as in DifferenceLanes: differences below 2^-63 count as 0.
__device__ __forceinline__ float SquareOf(float difference) {
  const bool counts = (__float_as_uint(difference) & kFp32Magnitude) >= 0x20000000;
  return counts ? __fmul_rn(difference, difference) : 0.0f;
}

// Mixes one parameter, and adds its squared difference to `*sum`. To replace a weight is to mix it
// from 0, with own term 0 and alpha 1: so -0 becomes 0, as on the CPU.
__device__ __forceinline__ float MixOne(float value, float peer, float own, float alpha,
                                        MixMode mode, float* sum) {
  if (mode == MixMode::kCopy) return peer;
  if (mode == MixMode::kReplace) return __fadd_rn(0.0f, peer);
  const float difference = __fsub_rn(peer, own);
  *sum += SquareOf(difference);
  return __fadd_rn(value, __fmul_rn(alpha, difference));
}

}  // namespace weightmesh::gpu
