// Options::orthogonalize for weights in host memory, by BLAS.
#pragma once

#include <weightmesh/weightmesh.hpp>

namespace letter {

void Orthogonalize(const weightmesh_matrix& matrix);

}  // namespace letter
