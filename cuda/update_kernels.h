// The passes of proto/update_passes.h on a GPU. A CUDA block works on a piece, and each of its
// threads on whole blocks of the code.
#pragma once

#include "cuda/device_language.h"
#include "proto/update_passes.h"

// The test double has a GPU's memory at other addresses, and translates them here.
#ifndef WEIGHTMESH_REACH
#define WEIGHTMESH_REACH(array) (array)
#endif

namespace weightmesh::update_code {

__device__ __forceinline__ void ApplyToPiece(ApplyPass pass) {
  pass.tile.weights = WEIGHTMESH_REACH(pass.tile.weights);
  pass.global = WEIGHTMESH_REACH(pass.global);
  pass.own = WEIGHTMESH_REACH(pass.own);
  for (const uint8_t*& step : pass.steps) step = WEIGHTMESH_REACH(step);
  for (uint32_t first = threadIdx.x * kBlock; first < pass.tile.count;
       first += kPassThreads * kBlock) {
    ApplySteps(pass, first, Least(kBlock, pass.tile.count - first));
  }
}

__device__ __forceinline__ void EncodePiece(EncodePass pass, Measure* result) {
  pass.tile.weights = WEIGHTMESH_REACH(pass.tile.weights);
  pass.global = WEIGHTMESH_REACH(pass.global);
  pass.code = WEIGHTMESH_REACH(pass.code);
  __shared__ Measure of_threads[kPassThreads];
  Measure sum = NoMeasure();
  for (uint32_t first = threadIdx.x * kBlock; first < pass.tile.count;
       first += kPassThreads * kBlock) {
    sum = Joined(sum, EncodeUpdate(pass, first, Least(kBlock, pass.tile.count - first)));
  }
  of_threads[threadIdx.x] = sum;
  __syncthreads();
  if (threadIdx.x != 0) return;
  for (uint32_t k = 1; k < kPassThreads; ++k) sum = Joined(sum, of_threads[k]);
  *result = sum;
}

}  // namespace weightmesh::update_code
