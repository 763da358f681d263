// Tells freshly initialized weights from pretrained ones, by which a run chooses its Regime
// (regime.h).
//
// An initializer draws the rows of a matrix independently, or makes them orthogonal. Training
// correlates them.
#pragma once

#include <span>

#include "client/src/global/layout.h"

namespace weightmesh::client::global {

// `values` are in the order of the segments. It reads a fixed number of tiles of any model.
bool AreWeightsFresh(const Layout& layout, std::span<const float> values);

}  // namespace weightmesh::client::global
