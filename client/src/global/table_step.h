// Preconditions the outer step of an embedding table or an output layer. Pure.
#pragma once

#include <span>
#include <vector>

#include "client/src/global/layout.h"
#include "client/src/global/scratch.h"

namespace weightmesh::client::global {

// Where the rows of `grid` begin whose `update` is more than weight decay or rounding. Empty
// unless that holds for nearly all.
std::vector<size_t> FindTrainedRows(std::span<const float> update, std::span<const float> weights,
                                    const Piece::Rows& grid);

// Gives those `rows` of `step` about equal lengths, and orthogonalizes them. Their length as a
// whole stays, and so do all other rows.
void PreconditionRows(std::span<float> step, std::span<const size_t> rows, size_t width,
                      Scratch* scratch);

}  // namespace weightmesh::client::global
