// Decides which checkpoint a job resumes from, when the replicas that start it (its *founders*)
// hold different files. Each founder describes its file in a weightmesh_holder
// (weightmesh/resume.h). NextPoll spreads these, so that ChooseStart gives all the same answer.
//
// A wrong guess would train the wrong model. So if the files belong to several jobs, one is resumed
// only if all signs agree: it has the newest file, the most files, and the first machine's file.
// The clocks of different machines are compared, but a wrong clock alone can only prevent a start.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "client/include/weightmesh/resume.h"

namespace weightmesh::client {

struct StartChoice {
  // Whether to resume, to begin a new job, or to refuse to start.
  weightmesh_start_verdict verdict = WEIGHTMESH_BEGIN;
  size_t best = 0;                // the index of the founder whose weights all take
  bool enters_again = false;      // the daemons have chosen other weights, so all must enter again
  std::vector<bool> yields = {};  // by founder: its own weights do not count
};

// `run_step` is the step of the weights that the daemons have given all founders, which is simply
// the highest. REQUIRES: there is a founder, and no step is above kStepMax.
StartChoice ChooseStart(std::span<const weightmesh_holder> founders, uint64_t run_step);

// The founders learn each other's holders in *polls*. In each, all offer their own with a priority,
// and hear the one with the highest. Returns this founder's priority in the next poll, or nothing
// if `heard` and `own` suffice for ChooseStart. `is_heard` says that `own` has won a poll. All
// `count` founders stop after the same poll, which is the second unless their files conflict.
std::optional<uint64_t> NextPoll(std::span<const weightmesh_holder> heard,
                                 const weightmesh_holder& own, bool is_heard, size_t count,
                                 uint64_t run_step);

// How many steps of its checkpoint a replica may claim when it joins a run that already trains. The
// weights with the most steps win, so a file of another job claims none.
uint64_t CountSteps(const weightmesh_holder& joiner, const weightmesh_holder& run);

}  // namespace weightmesh::client
