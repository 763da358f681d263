// The inner loops of a run that streams. Pure; any thread. As in kernels.h, they are compiled for
// several CPU targets, which give equal bits.
#pragma once

#include <cstddef>
#include <cstdint>

#include "client/src/weights/kernels.h"
#include "proto/stream_step.h"

namespace weightmesh::client {

// A range in a block of a modulo wire.
struct ModuloRun {
  const float* y = nullptr;  // of the range's first parameter
  uint32_t bits = 0;
  uint32_t first = 0;  // number of that parameter in the block
  uint32_t parameters = 0;
  uint32_t block_parameters = 0;
  ModuloGrid own = {};
};

// Memory that a later loop needs: as many values as the run has. A loop that computes much fetches
// them meanwhile. The addresses need not be valid.
struct FetchAhead {
  uintptr_t one = 0;
  uintptr_t other = 0;
};

// One CPU target's build of the loops.
struct StreamKernels {
  // Copies x to y, and measures it. The extent also counts values that are not finite.
  PieceMeasure (*measure)(const float* x, const float* s, size_t count, float* y);

  // Writes the codes of the run into the block at `data`, and returns their check. REQUIRES: the
  // rows that the run covers only in part began as zeros.
  uint32_t (*encode)(const ModuloRun& run, std::byte* data);

  // after = before + (Q(y) - Q(y_peer)) / 2, with the codes of the peer's block at `data`. All of
  // it is wrong unless the check is that of the peer's header.
  ModuloDifferences (*compare)(const ModuloRun& run, const ModuloGrid& peer, const std::byte* data,
                               const float* before, float* after, const FetchAhead& ahead);

  // StepWeight for `count` weights.
  void (*step)(const StepFactors& factors, const OuterStep& outer, const float* y,
               const float* pull, size_t count, float* s, float* x);
};

// For the CPU target of `kernels`.
const StreamKernels& StreamKernelsFor(const Kernels& kernels);

// Only on x86-64, and only for a CPU that runs them.
const StreamKernels& StreamKernelsAvx2();
const StreamKernels& StreamKernelsAvx512();

}  // namespace weightmesh::client
