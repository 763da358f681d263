// ChecksOf: judges what a daemon has found about itself. Pure.
#pragma once

#include <vector>

#include "proto/weightmesh/v1/doctor.pb.h"

namespace weightmesh::ctl {

// In the order in which people read them. Each problem has its cure.
std::vector<v1::Check> ChecksOf(const v1::Examination& found);

}  // namespace weightmesh::ctl
