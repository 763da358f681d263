// The inner loops of the client: weights to wire format, the mix, the checksum. Pure; any thread.
//
// The loops exist once and are compiled for several CPU targets, which give equal bits: fp32
// arithmetic without contraction, and sums whose order does not depend on the width of a vector.
//
// A reference of the whole mesh needs only the schedule, EncodeWeights and MixWeights; for int8 see
// tests/client/weights/plain_int8.h.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "client/src/base/status.h"
#include "cuda/arithmetic/stream_step.h"
#include "proto/arena_layout.h"

namespace weightmesh::client {

constexpr size_t kDifferenceLanes = 16;
// Parameters whose squares are added up in fp32 before the sums go into the double ones.
constexpr size_t kShortSumParameters = 1024;

// Sums of (Q(peer) - own)² over a segment: parameter i of the segment adds to lane i mod 16, in
// ascending order of i. Differences, squares and short sums are fp32; before each parameter whose
// index is a multiple of kShortSumParameters, the short sums are added to the long ones.
//
// The sum is for estimates: it is good to 5 digits, differences below 2^-63 (1e-19) count as
// 0, and one above 1e19 makes it infinite.
struct DifferenceLanes {
  float short_sums[kDifferenceLanes] = {};
  double long_sums[kDifferenceLanes] = {};

  // Lanes 0 to 15 added in this order.
  double Total() const {
    double total = 0;
    for (size_t k = 0; k < kDifferenceLanes; ++k) total += long_sums[k] + short_sums[k];
    return total;
  }
};

// A run of parameters that are contiguous in one tensor and in the wire data.
struct MixRun {
  float* weights = nullptr;    // changed in place
  const void* own = nullptr;   // wire data of the replica's own snapshot; null: `weights` itself
  const void* peer = nullptr;  // wire data of the peer's
  size_t count = 0;
  size_t segment_index = 0;  // of the run's first parameter: says its lane
  // Only in int8, where all parameters of a run share a range.
  Int8Range own_range = {};
  Int8Range peer_range = {};
};

// A range in a block of a modulo wire.
struct ModuloRun {
  const float* y = nullptr;  // of the range's first parameter
  uint32_t bits = 0;
  uint32_t first = 0;  // number of that parameter in the block
  uint32_t parameters = 0;
  uint32_t block_parameters = 0;
  ModuloGrid own = {};
};

// The same range of a peer.
struct ModuloPeer {
  const std::byte* data = nullptr;  // of its block
  ModuloGrid grid = {};
};

// Memory that a later loop needs: as many values as the run has. A loop that computes much fetches
// them meanwhile. The addresses need not be valid.
struct FetchAhead {
  uintptr_t one = 0;
  uintptr_t other = 0;
};

// One CPU target's build of the loops.
struct Kernels {
  const char* target;  // "baseline", "avx2" or "avx512"

  // Writes Q(weights[0 … count)) to `wire_data`: fp32 as it is, bf16 rounded to nearest even (NaN
  // stays NaN, and what is finite stays finite). False when a value is NaN or infinite. Not for
  // int8, which takes the next two functions.
  bool (*encode)(WireFormat wire, const float* weights, size_t count, void* wire_data);

  // Extends `extent` by the finite weights. False when a value is NaN or infinite.
  bool (*measure_int8)(const float* weights, size_t count, Int8Extent* extent);
  // Writes one byte for each weight: Int8ByteOf.
  void (*encode_int8)(const Int8Range& range, const float* weights, size_t count,
                      int8_t* wire_data);

  // weights += alpha · (Q(peer) - own), in fp32; adds the squared differences to `lanes`. In int8,
  // if the own term is the weights' value, Int8NearestTo takes the place of Q(peer).
  void (*mix)(WireFormat wire, const MixRun& run, float alpha, DifferenceLanes* lanes);

  // XXH3-64 of `bytes` bytes at `data`, seeded: a block's checksum with its BlockSeed.
  uint64_t (*checksum)(const void* data, size_t bytes, uint64_t seed);

  // The rest is for a run that streams.

  // Copies x to y, and measures it. The extent also counts values that are not finite.
  PieceMeasure (*measure)(const float* x, const float* s, size_t count, float* y);

  // Writes the codes of the run into the block at `data`, and returns their check. REQUIRES: the
  // rows that the run covers only in part began as zeros.
  uint32_t (*encode_modulo)(const ModuloRun& run, std::byte* data);

  // Sets `pulls` to the sum over `count` peers of (Q(y) - Q(y_peer)) / 2, and an element of `found`
  // for each peer. The sum is wrong unless each check is that of its peer's header. REQUIRES:
  // `count` is from 1 to kPeersMax.
  void (*compare)(const ModuloRun& run, const ModuloPeer* peers, size_t count,
                  const FetchAhead& ahead, float* pulls, ModuloDifferences* found);

  // StepWeight for `count` weights.
  void (*step)(const StepFactors& factors, const OuterStep& outer, const float* y,
               const float* pull, size_t count, float* s, float* x);
};

// Only on x86-64, and only for a CPU that runs them.
extern const Kernels kAvx2Kernels;
extern const Kernels kAvx512Kernels;

// All that this CPU runs, from the slowest (the baseline) to the fastest.
std::vector<const Kernels*> RunnableKernels();

// The kernels of `target`, one of the names above; the fastest when `target` is null or empty. Null
// when this CPU does not run them, or when there are none of that name.
const Kernels* FindKernels(const char* target);

// The kernels that this process uses: those that the environment variable WEIGHTMESH_CPU names, or
// else the fastest. Read once, at the first call.
const Kernels& BestKernels();

// INVALID when WEIGHTMESH_CPU names no kernels that this CPU runs; BestKernels are the fastest
// then.
Status CheckCpuVariable();

// BestKernels().encode: Q(weights) of a parameter range as a snapshot holds it. Not for int8.
inline bool EncodeWeights(WireFormat wire, const float* weights, size_t count, void* wire_data) {
  return BestKernels().encode(wire, weights, count, wire_data);
}

// Mixes a whole segment, all of it good: `peer` and `own` are the wire data of its `count`
// parameters. Returns the sum of the squared differences.
inline double MixWeights(WireFormat wire, float alpha, const void* peer, const void* own,
                         size_t count, float* weights) {
  DifferenceLanes lanes;
  BestKernels().mix(wire, {weights, own, peer, count, 0}, alpha, &lanes);
  return lanes.Total();
}

}  // namespace weightmesh::client
