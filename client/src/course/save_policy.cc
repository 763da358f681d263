// Decides at the end of a step, an epoch or a run whether the trainer averages the replicas, writes
// a checkpoint, and then continues, exits or restarts. It is a pure function of the Facts, which
// the trainer collects (weightmesh/saving.h). The plan's *sequel* is what follows the write.
//
// After a step, the first of these reasons that applies decides:
// 1. A signal such as SIGTERM: save at once, because there may be no time to average.
// 2. An operator's stop: average, save and stop. It may wait for the script's own next save.
// 3. Ctrl-C: save at once.
// 4. The time limit: average, save and leave the loop.
// 5. A restart that the launcher wants: right after the script's own save, or else average and
//    save.
// 6. An operator's request for a checkpoint, or an outdated file: save this replica's own weights.
// 7. The periodic save.
//
// The *script* is the user's own training code, which may write checkpoints of its own
// (`script_saves`). An *operator* runs `weightmesh stop` or `weightmesh checkpoint`. Machines that
// were lost and are back can rejoin such a script only through a restart (`may_restart`).
//
// Each flag in Facts is 0 or 1. The less obvious fields are:
// - `boundary`: where the trainer stands, such as after a step or at the end of an epoch.
// - `age_ms`, `write_ms`, `has_failed`: the time since the last write began, its duration and its
//   outcome. `is_writing`: it is still under way.
// - `is_periodic`: the trainer keeps a checkpoint up to date, every `interval_ms`. `has_interval`:
//   the user has chosen that interval. `is_outdated`: the file lacks more than recent steps.
// - `script_has_saved`: the script has written its own checkpoint in the last step.
//
// A LAST_WRITE is the final one. An OWN_WRITE is made by this replica, and a PERIODIC_WRITE by one
// of the replicas that share a file.
#include "client/src/course/save_policy.h"

#include <algorithm>
#include <new>

#include "client/src/base/caller_struct.h"

namespace weightmesh::client {
namespace {

using Facts = weightmesh_save_facts;

// A write may be an upload, which shares the link with the syncs. So periodic writes may take at
// most a fifth of the time.
constexpr uint64_t kIntervalsPerWrite = 5;
// After a failure, and before an evaluation that SIGKILL may cut short, at most this much training
// is left unsaved. With less, short epochs would each cost a copy of the model.
constexpr uint64_t kAtRiskMs = 60'000;

// Whether a periodic save is due. An interval that the user has given is kept exactly. Otherwise,
// and for the earlier saves of training at risk, the writes must not take too much of the time.
bool IsDue(const Facts& facts) {
  if (facts.is_periodic == 0) return false;
  if (facts.has_interval != 0 && facts.age_ms >= facts.interval_ms) return true;
  const bool is_at_risk = facts.has_failed != 0 || facts.boundary == WEIGHTMESH_EPOCH_END;
  const uint64_t age_max_ms = std::min(facts.interval_ms, is_at_risk ? kAtRiskMs : UINT64_MAX);
  const bool is_affordable = facts.age_ms / kIntervalsPerWrite >= facts.write_ms;
  return facts.age_ms >= age_max_ms && is_affordable;
}

// The two kinds of final save: without an average of the replicas, and with one.
SavePlan SaveAtOnce(weightmesh_sequel sequel) {
  return {.averages = false, .write = WEIGHTMESH_LAST_WRITE, .sequel = sequel};
}
SavePlan SaveAverage(weightmesh_sequel sequel) {
  return {.averages = true, .write = WEIGHTMESH_LAST_WRITE, .sequel = sequel};
}

// The plan after a step, by the list at the top of this file.
SavePlan PlanStep(const Facts& facts) {
  // If the script has its own handler for the signal, that runs in place of the exit.
  if (facts.signal != 0) {
    return SaveAtOnce(facts.has_handler != 0 ? WEIGHTMESH_CALL_HANDLER : WEIGHTMESH_EXIT);
  }
  const bool stop_waits = facts.at_next_save != 0 && facts.script_saves != 0;
  if (facts.stop != 0 && !stop_waits) return SaveAverage(WEIGHTMESH_STOP);
  // Outside the loop's body (BETWEEN_STEPS), Ctrl-C waits for the next step.
  if (facts.is_interrupted != 0 && facts.boundary == WEIGHTMESH_AFTER_STEP) {
    return SaveAtOnce(WEIGHTMESH_INTERRUPT);
  }
  if (facts.is_time_up != 0) return SaveAverage(WEIGHTMESH_RETURN);
  // The script's own checkpoint is current, so the stop or the restart needs no further write.
  if (facts.script_has_saved != 0 && (facts.stop != 0 || facts.may_restart != 0)) {
    return {.sequel = facts.stop != 0 ? WEIGHTMESH_STOP : WEIGHTMESH_RESTART};
  }
  // If the script does not save by itself, waiting for its save would only add steps to repeat.
  const bool has_just_failed = facts.has_failed != 0 && facts.age_ms < kAtRiskMs;
  if (facts.may_restart != 0 && facts.script_saves == 0 && !has_just_failed) {
    return SaveAverage(WEIGHTMESH_RESTART);
  }
  // The remaining writes are not urgent, so they never start while an earlier one is under way.
  if (facts.is_writing != 0) return {};
  // A stop that waits for the script's save also sets `checkpoint`, and must not cause a write
  // here.
  if ((facts.checkpoint != 0 && facts.stop == 0) || facts.is_outdated != 0) {
    return {.write = WEIGHTMESH_OWN_WRITE};
  }
  return {.write = IsDue(facts) ? WEIGHTMESH_PERIODIC_WRITE : WEIGHTMESH_NO_WRITE};
}

}  // namespace

// At the end of an epoch, an evaluation may follow during which no signal is handled, so a pending
// one saves now. At the end of the run there is always a final save, and after it only a signal or
// Ctrl-C causes another.
SavePlan PlanSave(const Facts& facts) {
  const bool must_hurry = facts.signal != 0 || facts.is_interrupted != 0;
  switch (facts.boundary) {
    case WEIGHTMESH_EPOCH_END:
      if (must_hurry) return SaveAtOnce(WEIGHTMESH_CONTINUE);
      if (facts.is_writing != 0 || !IsDue(facts)) return {};
      return {.write = WEIGHTMESH_OWN_WRITE};
    case WEIGHTMESH_RUN_END:
      return must_hurry ? SaveAtOnce(WEIGHTMESH_CONTINUE) : SaveAverage(WEIGHTMESH_CONTINUE);
    case WEIGHTMESH_AFTER_RUN:
      if (!must_hurry) return {};
      return SaveAtOnce(facts.signal != 0 ? WEIGHTMESH_EXIT : WEIGHTMESH_INTERRUPT);
    default:
      return PlanStep(facts);
  }
}

}  // namespace weightmesh::client

// The C entry point. The caller's structs may be of another release, and so of another size.
weightmesh_status weightmesh_plan_save(const weightmesh_save_facts* facts,
                                       weightmesh_save_plan* plan) {
  namespace client = weightmesh::client;
  if (facts == nullptr || plan == nullptr) return WEIGHTMESH_INVALID;
  try {
    client::ResultStruct<weightmesh_save_plan> result("plan", plan);
    weightmesh_save_facts own = {};
    if (!client::ReadStruct("facts", facts, &own).ok() || own.boundary > WEIGHTMESH_AFTER_RUN) {
      return WEIGHTMESH_INVALID;
    }
    const client::SavePlan made = client::PlanSave(own);
    result.get()->averages = made.averages ? 1 : 0;
    result.get()->write = made.write;
    result.get()->sequel = made.sequel;
    return result.status().code;
  } catch (const std::bad_alloc&) {  // for the message about a wrong size
    return WEIGHTMESH_INVALID;
  }
}
