// Decides which checkpoint a job resumes from, when the replicas that start it (its *founders*)
// hold different files. weightmesh/resume.h defines the inputs and the verdicts.
//
// A wrong guess would train the wrong model. So if the files belong to several jobs, one is resumed
// only if all signs agree: it has the newest file, the most files, and the first machine's file.
// The clocks of different machines are compared, but a wrong clock alone can only prevent a start.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "client/include/weightmesh/resume.h"

namespace weightmesh::client {

struct StartChoice {
  weightmesh_start_verdict verdict = WEIGHTMESH_BEGIN;
  size_t best = 0;
  bool enters_again = false;
  std::vector<bool> yields = {};  // for each founder
};

// REQUIRES: there is a founder, and no step is above kStepMax.
StartChoice ChooseStart(std::span<const weightmesh_holder> founders, uint64_t run_step);

// As weightmesh_count_steps.
uint64_t CountSteps(const weightmesh_holder& joiner, const weightmesh_holder& run);

}  // namespace weightmesh::client
