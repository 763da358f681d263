// Regime: whether a run trains from scratch or fine-tunes. With local_steps="auto", an outer
// optimizer turns the average of the replicas' updates into a step of the shared model. It can
// orthogonalize that step, as Muon does, which speeds up training from scratch but ruins
// fine-tuning.
//
// The replicas that start the run choose the regime, and may disagree, as when only one was given
// the option. So the regime travels with the weights, and each replica keeps the highest one that
// it sees. It has no field of its own in the messages. Instead it replaces the *peak*, a number
// that is sent with every tensor: the largest relative change in one outer step, between 0 and 1.
#pragma once

#include <cstdint>

#include "client/include/weightmesh/weightmesh.h"

namespace weightmesh::client::global {

enum class Regime : uint8_t {
  kAdaptive,          // unknown, so each matrix is judged by its measured peak
  kPretraining,       // detected from the initial weights, or taken from the checkpoint
  kFineTuning,        // taken from the checkpoint
  kGivenPretraining,  // the user has asked for one of these two
  kGivenFineTuning,
};

constexpr bool IsPretraining(Regime regime) {
  return regime == Regime::kPretraining || regime == Regime::kGivenPretraining;
}

// The value for the C interface, which does not say who has chosen the regime.
constexpr weightmesh_regime ToPublic(Regime regime) {
  if (regime == Regime::kAdaptive) return WEIGHTMESH_ADAPTIVE;
  return IsPretraining(regime) ? WEIGHTMESH_PRETRAINING : WEIGHTMESH_FINE_TUNING;
}

// Encodes a regime as a peak that no measurement gives: above 1 for pretraining, and below 0 for
// fine-tuning. So code that compares the peak with a threshold needs no special case. REQUIRES: it
// is not kAdaptive.
constexpr float PeakOf(Regime regime) {
  return IsPretraining(regime) ? 1 + static_cast<float>(regime) : -static_cast<float>(regime);
}

// The inverse of PeakOf. A measured peak gives kAdaptive.
constexpr Regime RegimeOf(float peak) {
  for (auto k = static_cast<uint8_t>(Regime::kGivenFineTuning); k > 0; --k) {
    if (peak == PeakOf(Regime{k})) return Regime{k};
  }
  return Regime::kAdaptive;
}

}  // namespace weightmesh::client::global
