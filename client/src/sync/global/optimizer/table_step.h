// Preconditions the *outer step*, the combined update of all replicas, for an embedding table or an
// output layer. Each row belongs to one token, and frequent tokens get far larger updates than rare
// ones. Evening that out speeds up pretraining. The functions see one tile of the table as a flat
// array, and have no side effects.
#pragma once

#include <span>
#include <vector>

#include "client/src/sync/global/format/layout.h"
#include "client/src/sync/global/optimizer/scratch.h"

namespace weightmesh::client::global {

// Returns the offsets of the rows whose `update` is more than weight decay or rounding. `grid` says
// where the tile's whole rows lie. The result is empty unless nearly all rows were trained, so that
// sparsely trained tables are left alone.
std::vector<size_t> FindTrainedRows(std::span<const float> update, std::span<const float> weights,
                                    const Piece::Rows& grid);

// Gives those `rows` of `step` about equal norms, and orthogonalizes them. Their norm as a
// whole stays, and so do all other rows.
void PreconditionRows(std::span<float> step, std::span<const size_t> rows, size_t width,
                      Scratch* scratch);

}  // namespace weightmesh::client::global
