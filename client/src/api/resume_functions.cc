// The C functions of weightmesh/resume.h. When a job restarts, its machines may hold different
// checkpoints, or files of another job. Each replica describes what it has found in a
// weightmesh_holder, and these functions decide:
// - weightmesh_choose_start: whose checkpoint the replicas that start the run (the *founders*)
//   resume. `yields` marks those whose own weights do not count.
// - weightmesh_next_poll: how the founders learn what the others hold.
// - weightmesh_count_steps: how many steps of its checkpoint a replica may claim when it joins a
//   run that is already training. The weights with the most steps win.
//
// This file only validates and copies the caller's structs, which may be of another release.
// entry/start_choice.h has the rules. No exception escapes.
#include <algorithm>
#include <new>
#include <span>
#include <vector>

#include "client/include/weightmesh/resume.h"
#include "client/src/base/caller_struct.h"
#include "client/src/entry/start_choice.h"
#include "proto/step_record.h"

namespace weightmesh::client {
namespace {

// Copies a caller's struct, and returns whether it is valid.
bool ReadHolder(const weightmesh_holder* given, weightmesh_holder* holder) {
  return given != nullptr && ReadStruct("holder", given, holder).ok() &&
         holder->holds <= WEIGHTMESH_HOLDS_UNUSABLE && holder->step <= kStepMax;
}

bool ReadHolders(const weightmesh_holder* const* given, size_t count,
                 std::vector<weightmesh_holder>* holders) {
  return (given != nullptr || count == 0) &&
         std::ranges::all_of(std::span(given, count), [&](const weightmesh_holder* one) {
           return ReadHolder(one, &holders->emplace_back());
         });
}

}  // namespace
}  // namespace weightmesh::client

weightmesh_status weightmesh_choose_start(const weightmesh_holder* const* founders, size_t count,
                                          uint64_t run_step, weightmesh_start* start,
                                          uint8_t* yields) {
  namespace client = weightmesh::client;
  if (count == 0 || start == nullptr || yields == nullptr) return WEIGHTMESH_INVALID;
  try {
    client::ResultStruct<weightmesh_start> result("start", start);
    std::vector<weightmesh_holder> holders;
    if (!client::ReadHolders(founders, count, &holders)) return WEIGHTMESH_INVALID;
    const client::StartChoice choice = client::ChooseStart(holders, run_step);
    result.get()->verdict = choice.verdict;
    result.get()->best = choice.best;
    result.get()->enters_again = choice.enters_again ? 1 : 0;
    std::copy(choice.yields.begin(), choice.yields.end(), yields);
    return result.status().code;
  } catch (const std::bad_alloc&) {
    return WEIGHTMESH_RESOURCES;
  }
}

weightmesh_status weightmesh_next_poll(const weightmesh_holder* const* heard, size_t heard_count,
                                       const weightmesh_holder* own, int is_heard, size_t count,
                                       uint64_t run_step, uint64_t* priority) {
  namespace client = weightmesh::client;
  try {
    weightmesh_holder holder = {};
    std::vector<weightmesh_holder> holders;
    if (priority == nullptr || !client::ReadHolder(own, &holder) ||
        !client::ReadHolders(heard, heard_count, &holders)) {
      return WEIGHTMESH_INVALID;
    }
    *priority = client::NextPoll(holders, holder, is_heard != 0, count, run_step)
                    .value_or(WEIGHTMESH_NO_POLL);
    return WEIGHTMESH_OK;
  } catch (const std::bad_alloc&) {
    return WEIGHTMESH_RESOURCES;
  }
}

weightmesh_status weightmesh_count_steps(const weightmesh_holder* joiner,
                                         const weightmesh_holder* run, uint64_t* steps) {
  namespace client = weightmesh::client;
  try {
    weightmesh_holder own = {};
    weightmesh_holder others = {};
    if (steps == nullptr || !client::ReadHolder(joiner, &own) ||
        !client::ReadHolder(run, &others)) {
      return WEIGHTMESH_INVALID;
    }
    *steps = client::CountSteps(own, others);
    return WEIGHTMESH_OK;
  } catch (const std::bad_alloc&) {  // for the message about a wrong size
    return WEIGHTMESH_INVALID;
  }
}
