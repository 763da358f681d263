// Tells freshly initialized weights from pretrained ones. A replica calls this when it starts a
// run, because the optimizer that combines the replicas' updates must treat training from scratch
// and fine-tuning differently (regime.h).
//
// An initializer draws the rows of a matrix independently, or makes them orthogonal, whereas
// training correlates them. So the test measures the correlation between rows.
#pragma once

#include <span>

#include "client/src/sync/global/format/layout.h"

namespace weightmesh::client::global {

// `values` is the whole model, in the order of layout.segments. Only a fixed number of matrix tiles
// is read, so the cost does not grow with the model.
bool AreWeightsFresh(const Layout& layout, std::span<const float> values);

}  // namespace weightmesh::client::global
