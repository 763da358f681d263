// Tests the policy that decides when a trainer averages, saves and exits
// (client/src/course/save_policy.h). It checks the rules of weightmesh/saving.h for all
// combinations of flags, and counts the writes over a simulated day.
//
// PlanSave is a pure function of the *facts* at a step's end, such as pending signals and the age
// of the last checkpoint. Its plan says whether to average the replicas, what to write, and what
// the trainer does afterwards (the *sequel*). A *patient* stop waits for the script's own next
// save.
#include "client/src/course/save_policy.h"

#include <gtest/gtest.h>

#include <array>

namespace weightmesh::client::save_policy_test {
namespace {

using Facts = weightmesh_save_facts;
constexpr uint64_t kMinute = 60'000;

// Returns facts in which the given flags are set, with a checkpoint due every ten minutes.
Facts With(std::initializer_list<uint64_t Facts::*> flags) {
  Facts facts = {};
  facts.interval_ms = 10 * kMinute;
  for (const auto flag : flags) facts.*flag = 1;
  return facts;
}

TEST(SavePolicy, TheRulesHoldInEverySituation) {
  constexpr std::array kFlags = {
      &Facts::signal,           &Facts::has_handler, &Facts::is_interrupted, &Facts::is_time_up,
      &Facts::checkpoint,       &Facts::stop,        &Facts::at_next_save,   &Facts::script_saves,
      &Facts::script_has_saved, &Facts::may_restart, &Facts::is_periodic,    &Facts::is_outdated,
      &Facts::is_writing,       &Facts::has_failed};
  // The low bits are the flags. The rest is the `boundary`, such as the end of a step or an epoch.
  for (uint64_t bits = 0; bits >> kFlags.size() <= WEIGHTMESH_AFTER_RUN; ++bits) {
    Facts facts = {};
    for (size_t k = 0; k < kFlags.size(); ++k) facts.*kFlags[k] = bits >> k & 1;
    facts.boundary = bits >> kFlags.size();
    const SavePlan plan = PlanSave(facts);
    const bool is_last = plan.write == WEIGHTMESH_LAST_WRITE;
    ASSERT_TRUE(plan.sequel == WEIGHTMESH_CONTINUE || is_last || facts.script_has_saved) << bits;
    ASSERT_TRUE(facts.signal == 0 || (is_last && !plan.averages)) << bits;
    ASSERT_TRUE(facts.is_writing == 0 || is_last || plan.write == WEIGHTMESH_NO_WRITE) << bits;
    ASSERT_TRUE(facts.boundary != WEIGHTMESH_RUN_END || is_last) << bits;
    ASSERT_TRUE(facts.stop == 0 || plan.sequel != WEIGHTMESH_RESTART) << bits;
  }
}

TEST(SavePolicy, ARestartOrAPatientStopAwaitsTheScriptsSaveIfOneCanCome) {
  for (auto [facts, sequel] :
       {std::pair(With({&Facts::may_restart}), WEIGHTMESH_RESTART),
        std::pair(With({&Facts::checkpoint, &Facts::stop, &Facts::at_next_save}),
                  WEIGHTMESH_STOP)}) {
    EXPECT_EQ(PlanSave(facts), (SavePlan{true, WEIGHTMESH_LAST_WRITE, sequel}));
    facts.script_saves = 1;
    EXPECT_EQ(PlanSave(facts), SavePlan{});
    facts.script_has_saved = 1;
    EXPECT_EQ(PlanSave(facts), SavePlan{.sequel = sequel});
  }
}

// Counts the checkpoints of one day, if a step takes a minute and a write `write_minutes`.
int WritesInADay(Facts facts, uint64_t write_minutes) {
  int writes = 0;
  for (int minute = 0; minute < 24 * 60; ++minute) {
    facts.age_ms += kMinute;
    facts.is_writing = facts.age_ms < facts.write_ms ? 1 : 0;
    if (PlanSave(facts).write == WEIGHTMESH_NO_WRITE) continue;
    ++writes;
    facts.age_ms = 0;
    facts.write_ms = write_minutes * kMinute;
  }
  return writes;
}

// A day has 1,440 minutes. Writes of 18 minutes are 5 · 18 = 90 minutes apart. At the end of an
// epoch, a write is due after only one minute. With the user's own interval (`has_interval`), they
// follow each other without a pause.
TEST(SavePolicy, UploadsTakeAFifthOfTheTimeUnlessTheUserHasChosen) {
  Facts facts = With({&Facts::is_periodic});
  EXPECT_EQ(WritesInADay(facts, 1), 144);
  EXPECT_EQ(WritesInADay(facts, 18), 16);
  facts.boundary = WEIGHTMESH_EPOCH_END;
  EXPECT_EQ(WritesInADay(facts, 0), 1440);
  EXPECT_EQ(WritesInADay(facts, 18), 16);
  EXPECT_EQ(WritesInADay(With({&Facts::is_periodic, &Facts::has_interval}), 18), 80);
  EXPECT_EQ(WritesInADay(With({}), 0), 0);
}

}  // namespace
}  // namespace weightmesh::client::save_policy_test
