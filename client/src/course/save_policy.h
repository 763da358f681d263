// Decides when a trainer writes a checkpoint, whether the replicas are averaged first, and whether
// the trainer then continues, exits or restarts. The Python Mesh, the framework callbacks and --ddp
// all ask this one function at the end of a step, an epoch or the run, so they behave alike.
//
// It is a pure function of the *facts*: pending signals, operators' requests, the age of the last
// checkpoint, and so on. weightmesh/saving.h describes each of them.
#pragma once

#include "client/include/weightmesh/saving.h"

namespace weightmesh::client {

struct SavePlan {
  bool averages = false;                           // first take an exact average of all replicas
  weightmesh_write write = WEIGHTMESH_NO_WRITE;    // which kind of checkpoint to write, if any
  weightmesh_sequel sequel = WEIGHTMESH_CONTINUE;  // what the trainer does afterwards

  friend bool operator==(const SavePlan&, const SavePlan&) = default;
};

SavePlan PlanSave(const weightmesh_save_facts& facts);

}  // namespace weightmesh::client
