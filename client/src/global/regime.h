// Regime: whether a run trains from scratch or fine-tunes. Orthogonalized outer steps speed up the
// first and ruin the second.
//
// The replicas that start the run choose the regime, and may disagree, as when only one was given
// the option. So every step and copy carries it, encoded as a special value of each piece's peak
// (record.h), and each replica keeps the highest regime that it sees.
#pragma once

#include <cstdint>

#include "client/include/weightmesh/weightmesh.h"

namespace weightmesh::client::global {

enum class Regime : uint8_t {
  kAdaptive,          // each matrix is judged by how far it moves; see outer_step.h
  kPretraining,       // detected from the initial weights, or taken from the checkpoint
  kFineTuning,        // taken from the checkpoint
  kGivenPretraining,  // the user has asked for one of these two
  kGivenFineTuning,
};

constexpr bool IsPretraining(Regime regime) {
  return regime == Regime::kPretraining || regime == Regime::kGivenPretraining;
}

constexpr weightmesh_regime ToPublic(Regime regime) {
  if (regime == Regime::kAdaptive) return WEIGHTMESH_ADAPTIVE;
  return IsPretraining(regime) ? WEIGHTMESH_PRETRAINING : WEIGHTMESH_FINE_TUNING;
}

// Encodes a regime as a peak outside of 0 to 1, where measured ones lie. REQUIRES: it is not
// kAdaptive.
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
