// The one policy for when a trainer averages, writes a checkpoint, and exits or restarts. It is a
// pure function of the facts at a step's end. weightmesh/saving.h describes the facts and the
// rules.
#pragma once

#include "client/include/weightmesh/saving.h"

namespace weightmesh::client {

struct SavePlan {
  bool averages = false;
  weightmesh_write write = WEIGHTMESH_NO_WRITE;
  weightmesh_sequel sequel = WEIGHTMESH_CONTINUE;

  friend bool operator==(const SavePlan&, const SavePlan&) = default;
};

SavePlan PlanSave(const weightmesh_save_facts& facts);

}  // namespace weightmesh::client
