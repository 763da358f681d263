// Approximate orthogonalization of a matrix, as in the Muon optimizer. The outer step of the global
// model applies it to each tile of a weight matrix.
#pragma once

#include <cstddef>
#include <span>

#include "client/src/sync/global/optimizer/scratch.h"

namespace weightmesh::client::global {

// Makes the singular values of a row-major matrix about equal. It keeps the singular vectors, the
// norm, and rows or columns of zeros.
void Orthogonalize(std::span<float> matrix, size_t rows, size_t columns, Scratch* scratch);

}  // namespace weightmesh::client::global
