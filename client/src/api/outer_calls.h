// Reads a caller's settings of the outer step. The source file also has the functions of outer.h.
#pragma once

#include "client/include/weightmesh/weightmesh.h"
#include "client/src/base/status.h"
#include "client/src/weights/outer_rule.h"

namespace weightmesh::client {

// INVALID names a value that is out of range.
Status ReadOuterTerms(const weightmesh_streaming& settings, OuterTerms* terms);

}  // namespace weightmesh::client
