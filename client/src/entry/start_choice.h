// Which job the founders of a run resume, and from whose file; pure. resume.h has the terms.
//
// A wrong guess would train the wrong model, so files of several jobs are resumed only if every
// sign points at one job. That job has the newest file, the most files, and the first machine's
// file. Clocks of different machines are compared, but a wrong clock alone can only prevent a
// start.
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
