// Regime: whether a run trains from scratch or fine-tunes. Orthogonalized outer steps speed up the
// first, and ruin the second. Pure.
//
// The founders choose it. They may differ, as when only one was given the option. So each step and
// each copy carries it in the peaks of its pieces, and every replica keeps the highest that it
// sees.
#pragma once

#include <cstdint>

#include "client/include/weightmesh/weightmesh.h"

namespace weightmesh::client::global {

enum class Regime : uint8_t {
  kAdaptive,     // each matrix is judged by its peak: see outer_step.h
  kPretraining,  // by the initial weights, or by the checkpoint
  kFineTuning,   // by the checkpoint
  kGivenPretraining,
  kGivenFineTuning,
};

constexpr bool IsPretraining(Regime regime) {
  return regime == Regime::kPretraining || regime == Regime::kGivenPretraining;
}

constexpr weightmesh_regime ToPublic(Regime regime) {
  if (regime == Regime::kAdaptive) return WEIGHTMESH_ADAPTIVE;
  return IsPretraining(regime) ? WEIGHTMESH_PRETRAINING : WEIGHTMESH_FINE_TUNING;
}

// Measured peaks lie between 0 and 1. REQUIRES: it is not kAdaptive.
constexpr float PeakOf(Regime regime) {
  return IsPretraining(regime) ? 1 + static_cast<float>(regime) : -static_cast<float>(regime);
}

constexpr Regime RegimeOf(float peak) {
  for (auto k = static_cast<uint8_t>(Regime::kGivenFineTuning); k > 0; --k) {
    if (peak == PeakOf(Regime{k})) return Regime{k};
  }
  return Regime::kAdaptive;
}

}  // namespace weightmesh::client::global
