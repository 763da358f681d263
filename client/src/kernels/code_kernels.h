// CodeKernels: the table of CPU loops that local_steps="auto" needs. There is one table for each
// instruction set, and any thread may call them.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// The loops work on one *piece* at a time, which is a tile of a matrix or a range of another
// tensor. A *code* is a piece's quantized values, after a header. Below, g is the global model, and
// u an update. An update can mark a weight as *pruned*, which means that it is exactly 0.
#pragma once

#include <cstdint>
#include <span>
#include <string_view>

#include "cuda/arithmetic/update_passes.h"

namespace weightmesh::client {

// Whether `right` is the next tile in the same rows of a matrix. Such neighbors form a *band*,
// which the loops process together, because memory delivers long rows faster than short ones.
inline bool ContinuesBand(const update_code::Tile& left, const update_code::Tile& right) {
  return right.weights == left.weights + left.columns && right.stride == left.stride &&
         right.columns == left.columns && right.count == left.count &&
         left.columns % update_code::kBlock == 0 && left.columns < left.count;
}

// The arguments of add_summand, with which an owner adds one piece of one replica's update u to two
// sums. `mean` becomes the replicas' average. `trained` has only what their optimizers have
// learned, and the outer momentum is computed from it.
struct Summand {
  const uint8_t* code;  // u, quantized
  uint32_t count;       // of its values
  const float* global;  // g
  // By weight: whether all updates so far have pruned it. It is cleared where u has not.
  uint8_t* pruned;
  float* mean;  // += share·u
  // The weight of u in the average: 1 / replicas, or less if u is clipped as an outlier.
  float share;
  // For a pruned weight, u carries no difference. In an exact average that weight must count as 0,
  // so mean -= zero_share·g there. `zero_share` is then the unclipped share, and otherwise 0.
  float zero_share;
  // += factor·v, where v = u + decay·g is the update without its weight decay. It is null if no
  // optimizer has made u, as after a load.
  float* trained;
  float factor;  // for how many replicas u counts: `share` before the division by the replicas
  float decay;   // the fraction of g that weight decay has removed, and that is kept out of v
};

// The arguments of encode_result, which quantizes one piece of an outer step with error feedback:
// what one code fails to carry is kept in `residual`, and is added to the next step.
struct Outgoing {
  uint8_t* code;  // receives sent + residual, with the bits that its header gives
  uint32_t count;
  const float* sent;      // the step to send now
  const uint8_t* pruned;  // by weight: 1 if it is sent as pruned instead
  // The step that should arrive in the end. It differs from `sent` only in an exact average, which
  // sends the plain mean, and so leaves the momentum's part in `residual`.
  const float* full;
  uint16_t* residual;  // in bf16: += full - what the code carries; null: no error feedback
};

// The arguments of filter_spectrum, which orthogonalization uses to amplify the small singular
// values of a row-major matrix M. M becomes M + gain·(1 + damping·G/‖G‖)⁻¹·M, with G = M·Mᵀ and the
// Frobenius norm. REQUIRES: its values are about 1.
struct Spectrum {
  static constexpr size_t kPadding = 32;
  static size_t RoomFor(size_t rows, size_t columns) {
    return (update_code::Least(rows, columns) + kPadding) * (rows + columns + 2 * kPadding + 1);
  }

  float* matrix;
  size_t rows;
  size_t columns;
  float damping;
  float gain;
  float* room;  // scratch memory for RoomFor values
};

// All but filter_spectrum give the same bits with every instruction set, so that replicas on
// different CPUs keep equal models.
struct CodeKernels {
  // The two passes over the trainer's weights, each for one band. The first quantizes their
  // difference from g. It also writes one element of `measures` for each tile, with the size of
  // that difference and the extremes of the weights, by which the caller detects NaN, jumps and
  // clamps. The second adds outer steps to the weights.
  void (*encode_updates)(std::span<const update_code::EncodePass> band,
                         update_code::Measure* measures);
  void (*apply_steps)(std::span<const update_code::ApplyPass> band);
  // Quantizes with the bits that the header of `code` gives. Returns false if a value is not
  // finite.
  bool (*encode)(const float* values, uint32_t count, uint8_t* code);
  void (*decode)(const uint8_t* code, uint32_t count, float* values);
  // Adds an outer step to g. For a statistic, such as a running mean, the step is the new value.
  void (*add_step)(const uint8_t* code, uint32_t count, bool is_statistic, float* global);

  // The rest is the owner's arithmetic.
  double (*sum_of_squares)(const float* values, size_t count);
  // The sum of the squares of a code's decoded values, by which an owner recognizes outliers.
  double (*squares_of_code)(const uint8_t* code, uint32_t count);
  // Returns the sum of the squares of v (see Summand). Without `decay` or `trained` it returns 0.
  double (*add_summand)(const Summand& summand);
  // Returns false if a value is not finite.
  bool (*encode_result)(const Outgoing& result);
  // Multiplies by `factor`. Values whose magnitude is at most `negligible` become 0.
  void (*scale)(float factor, float negligible, float* values, size_t count);
  // sum = a·x + b·y, where `sum` may be x.
  void (*combine)(float a, const float* x, float b, const float* y, float* sum, size_t count);
  // Amplifies the small singular values of a matrix, by the formula at Spectrum.
  void (*filter_spectrum)(const Spectrum& of);
};

extern const CodeKernels kBaselineCodeKernels;
// Only on x86-64.
extern const CodeKernels kAvx2CodeKernels;
extern const CodeKernels kAvx512CodeKernels;

// The table for "baseline", "avx2" or "avx512", and the one that this process uses.
const CodeKernels& CodeKernelsFor(std::string_view target);
const CodeKernels& BestCodeKernels();

}  // namespace weightmesh::client
