// Computes and quantizes one *piece* (a tile of one tensor) of the result of a Reduction, which
// combines the replicas' updates of one slice of the model (outer_step.h).
#pragma once

#include <cstddef>
#include <cstdint>

#include "client/src/sync/global/optimizer/contribution.h"
#include "client/src/sync/global/optimizer/outer_step.h"

namespace weightmesh::client::global {

// Appends the piece with that `index` to `code`, and advances its part of `reduction->state`. For a
// sum it also appends to `reduction->result.spreads`. Returns when the oldest abnormally large
// contribution began, or kNoSpike.
uint64_t AppendReducedPiece(Reduction* reduction, size_t index, Contributions contributions,
                            Scratch* scratch, Code* code);

}  // namespace weightmesh::client::global
