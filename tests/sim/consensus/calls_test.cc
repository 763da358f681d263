// Checks in the simulator that no pattern of calls to weightmesh_consensus costs the run its
// training. In each seeded script most replicas call it together, and a minority calls at random
// steps.
//
// WEIGHTMESH_CALLS_SEEDS sets the number of scripts, and WEIGHTMESH_TEST_SEED the first seed.
//
// A *consensus* is an exact average (the *mean*) of all replicas, as before a checkpoint. A *stop*
// is the step at which an epoch's loop ends and the script calls a consensus. The simulator runs
// the daemons' real decision logic on one thread, in virtual time.
//
// A model is two numbers, which are averaged like weights. Each step adds 1 to `training`, so that
// shows how much training the model holds. Each step adds noise to `origin`, so equal origins mean
// equal weights.
#include <gtest/gtest.h>

#include <algorithm>
#include <cstdlib>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "absl/strings/str_cat.h"
#include "daemon/core/consensus/consensus_decision.h"
#include "tests/sim/trainers/calling_trainer.h"
#include "tests/sim/world/simulator.h"

namespace weightmesh::sim {
namespace {

// The time allowed for one consensus: for the news of a call to spread, and for the averaging.
constexpr absl::Duration kMeanTime = absl::Seconds(3);

// The ways in which a minority replica departs from the majority's calls.
enum Deviation : uint8_t {
  kOneTooMany,
  kTwice,
  kOneTooFew,
  kLate,
  kJoins,
  kByTheClock,
  kDies,
  kDeviations
};

class CallingJob {
 public:
  explicit CallingJob(uint64_t seed) : seed_(seed) {}

  // A joiner starts when the first machine has reached `joins_at`.
  void Add(const CallScript& script, uint64_t joins_at = 0) {
    machines_.push_back({script, joins_at, nullptr});
  }
  size_t size() const { return machines_.size(); }
  const CallingTrainer& trainer(size_t k) const { return *machines_[k].trainer; }

  // Returns false if a trainer hangs.
  bool Play() {
    SimOptions options;
    options.seed = seed_;
    options.nodes = options.seeds = size();
    options.segments = 2;
    options.control_jitter = absl::Milliseconds(seed_ % 3 * 30 + 1);
    options.run.counts_steps = true;
    options.run.round_deadline = absl::Seconds(5);
    options.run.replicas_min = std::ranges::count(machines_, 0U, &Machine::joins_at);
    Simulator sim(options);
    const FoundingRecord founding = {.config = options.run,
                                     .schema_digest = Digest{1, 2},
                                     .weights_digest = kWeightsCopied,
                                     .start_round = kNoRound,
                                     .parameters = 2,
                                     .segments = 2};
    sim.StartNodes();
    for (bool runs = true; runs;) {
      if (sim.elapsed() > absl::Minutes(20)) return false;
      sim.RunFor(absl::Milliseconds(20));
      runs = false;
      for (uint32_t k = 0; k < size(); ++k) {
        Machine& machine = machines_[k];
        if (machine.trainer == nullptr) {
          if (machine.joins_at != 0 && trainer(0).model().step < machine.joins_at) continue;
          machine.trainer =
              std::make_unique<CallingTrainer>(&sim.node(k), founding, machine.script, seed_);
        }
        machine.trainer->Poll(sim.elapsed());
        runs |= machine.trainer->is_alive();
      }
    }
    return true;
  }

  // For each call: its step, "=" if it agreed or "!" if not, and then the model's step, its
  // training and the longest wait.
  std::string Describe() const {
    std::string text = absl::StrCat("seed ", seed_);
    for (const Machine& machine : machines_) {
      if (machine.trainer == nullptr) continue;
      absl::StrAppend(&text, "\n", machine.trainer->steps_taken(), " steps:");
      for (const CallReport& call : machine.trainer->calls()) {
        absl::StrAppend(&text, " ", call.called_at, call.has_agreed ? "=" : "!", call.model.step,
                        " (", static_cast<int>(call.model.training), ", ",
                        absl::ToInt64Seconds(call.longest_wait), " s)");
      }
    }
    return text;
  }

 private:
  struct Machine {
    CallScript script;
    uint64_t joins_at = 0;
    std::unique_ptr<CallingTrainer> trainer;
  };

  uint64_t seed_;
  std::vector<Machine> machines_;
};

CallScript UsualScript(uint64_t epoch, absl::Duration step_time) {
  CallScript script;
  script.steps = 240;
  script.epoch = epoch;
  script.step_time = step_time;
  return script;
}

void AddWithDeviation(CallScript script, Deviation deviation, CounterRng* rng, CallingJob* job) {
  const uint64_t stop = script.epoch * (1 + rng->Below(script.steps / script.epoch / 2));
  if (deviation == kOneTooMany) script.extra_call = 1 + rng->Below(script.steps - 1);
  if (deviation == kTwice) script.extra_call = stop;
  if (deviation == kOneTooFew) script.left_out_call = stop;
  if (deviation == kLate) script.late_call = stop;
  if (deviation == kByTheClock) script.period = script.step_time * (10 + rng->Below(80));
  if (deviation == kDies) script.dies_in_call = stop;
  script.keeps_past_stops = rng->Below(2) == 0;
  job->Add(script, deviation == kJoins ? stop - rng->Below(12) : 0);
}

// Expects equal weights from all successful calls of one step, and no wait beyond the limit.
void ExpectOneModelForEachStep(const CallingJob& job) {
  std::map<uint64_t, double> models;
  for (size_t k = 0; k < job.size(); ++k) {
    for (const CallReport& call : job.trainer(k).calls()) {
      EXPECT_LE(call.longest_wait, absl::Milliseconds(client::kConsensusIdleTimeoutMs) + kMeanTime);
      if (!call.has_agreed) continue;
      EXPECT_EQ(models.emplace(call.model.step, call.model.origin).first->second, call.model.origin)
          << "machine " << k << ", step " << call.model.step;
    }
  }
}

uint64_t NumberOfVariable(const char* name, uint64_t usual) {
  const char* const text = std::getenv(name);
  return text == nullptr ? usual : std::strtoull(text, nullptr, 10);
}

void ExpectMajorityLosesNothing(uint64_t seed) {
  CounterRng rng(seed);
  CallScript script = UsualScript(/*epoch=*/20 * (1 + rng.Below(4)), absl::Milliseconds(100));
  if (rng.Below(3) == 0) script.step_time = absl::Seconds(1);
  if (rng.Below(3) == 0) script.local_steps = 4;
  if (rng.Below(4) == 0) script.validation = absl::Seconds(rng.Below(30));
  if (rng.Below(4) == 0) script.writing = absl::Seconds(rng.Below(4));
  const uint64_t minority = 1 + rng.Below(2);
  const uint64_t majority = minority + 1 + rng.Below(2);
  CallingJob job(seed);
  for (uint64_t k = 0; k < majority; ++k) job.Add(script);
  std::string habits = absl::StrCat("local steps ", script.local_steps, ", validation ",
                                    absl::FormatDuration(script.validation), ", habits");
  // If one machine pauses alone, the replicas that wait for it skip steps, with or without calls.
  // The number of steps taken is then not checked.
  bool pauses_alone = false;
  // While the others pause, a joiner may lead by three rounds before HeadStart marks it as ahead.
  // The others skip those steps.
  uint64_t joiners_lead = 0;
  for (uint64_t k = 0; k < minority; ++k) {
    const auto deviation = static_cast<Deviation>(rng.Below(kDeviations));
    absl::StrAppend(&habits, " ", deviation);
    pauses_alone |= deviation == kLate ||
                    (deviation != kDies && script.validation + script.writing > absl::Seconds(3));
    if (deviation == kJoins) joiners_lead += 3 * script.local_steps;
    AddWithDeviation(script, deviation, &rng, &job);
  }
  const bool has_ended = job.Play();
  SCOPED_TRACE(habits + "; " + job.Describe());
  ASSERT_TRUE(has_ended);
  ExpectOneModelForEachStep(job);
  for (uint64_t k = 0; k < majority; ++k) {
    const CallingTrainer& trainer = job.trainer(k);
    for (const CallReport& call : trainer.calls()) {
      EXPECT_TRUE(call.has_agreed && call.model.step == call.called_at) << call.called_at;
    }
    const uint64_t skipped_max = std::max(script.steps / 20, joiners_lead);
    EXPECT_TRUE(pauses_alone || trainer.steps_taken() + skipped_max >= script.steps);
    EXPECT_GE(trainer.model().training, 0.9 * script.steps);
  }
}

TEST(Calls, TheMajorityLosesNothingWhateverTheRestCalls) {
  const uint64_t first = NumberOfVariable("WEIGHTMESH_TEST_SEED", 1);
  const uint64_t count = NumberOfVariable("WEIGHTMESH_CALLS_SEEDS", 100);
  for (uint64_t seed = first; seed < first + count; ++seed) ExpectMajorityLosesNothing(seed);
}

// This test and the next replay seeds that reach rare cases. In this one, the joiner hears that the
// calls of the majority end one by one.
TEST(Calls, AJoinerDoesNotTakeACallerThatIsAheadForTheRun) { ExpectMajorityLosesNothing(30612); }

TEST(Calls, TwoThatPauseTogetherCostOneDeadline) { ExpectMajorityLosesNothing(30428); }

// The third replica calls at step 90, and the average moves it on to the others' step 120. It then
// writes a checkpoint for 18 s, which must not be taken for the duration of the 30 skipped steps.
TEST(Calls, APauseAfterSkippedStepsDoesNotDragTheRunBack) {
  CallScript script = UsualScript(/*epoch=*/120, absl::Milliseconds(100));
  CallingJob job(/*seed=*/1);
  job.Add(script);
  job.Add(script);
  script.extra_call = 90;
  script.writing = absl::Seconds(18);
  job.Add(script);
  ASSERT_TRUE(job.Play());
  EXPECT_GE(job.trainer(0).model().training, 0.97 * script.steps) << job.Describe();
}

TEST(Calls, AllMaySaveByTheirOwnClocks) {
  for (uint64_t seed = 1; seed <= 50; ++seed) {
    CounterRng rng(seed);
    CallingJob job(seed);
    for (uint64_t k = 0; k < 2 + seed % 4; ++k) {
      CallScript script = UsualScript(/*epoch=*/240, absl::Milliseconds(100));
      // Each script calls 6 to 7 s after its last call. The fourth machine joins late.
      script.period = absl::Seconds(6 + rng.Unit());
      job.Add(script, k == 3 ? 1 + rng.Below(100) : 0);
    }
    ASSERT_TRUE(job.Play()) << job.Describe();
    SCOPED_TRACE(job.Describe());
    ExpectOneModelForEachStep(job);
    for (size_t k = 0; k < job.size(); ++k) {
      EXPECT_TRUE(job.trainer(k).calls().back().has_agreed);
      EXPECT_EQ(job.trainer(k).model().step, 240U);
      EXPECT_GE(job.trainer(k).model().training, 0.9 * 240);
    }
  }
}

// The third replica leaves out the call at step 80, and its next stop is 24 s or 80 s away. The
// others wait for that stop if it comes within their timeout of 60 s. Otherwise they average
// without the third replica after kPassedWait.
TEST(Calls, TheRunWaitsTenSecondsForOneThatHasPassedUnlessItsStopIsNear) {
  for (const bool is_near : {false, true}) {
    CallScript script = UsualScript(/*epoch=*/80, absl::Milliseconds(is_near ? 300 : 1000));
    script.writing = absl::Minutes(2);
    CallingJob job(/*seed=*/1);
    job.Add(script);
    job.Add(script);
    script.left_out_call = 80;
    job.Add(script);
    ASSERT_TRUE(job.Play());
    SCOPED_TRACE(job.Describe());
    const CallReport& call = job.trainer(0).calls().front();
    EXPECT_TRUE(call.has_agreed);
    EXPECT_EQ(call.longest_wait > kPassedWait + kMeanTime, is_near);
    EXPECT_GE(job.trainer(0).steps_taken(), 238U);
  }
}

TEST(Calls, LoopsOfDifferentLengthsEndWithOneModel) {
  for (const auto& ends :
       {std::vector<uint64_t>{30, 200, 210}, {100, 100, 160}, {20, 200}, {90, 91, 92, 93}}) {
    CallingJob job(/*seed=*/1);
    double mean = 0;
    for (const uint64_t end : ends) {
      CallScript script = UsualScript(end, absl::Milliseconds(100));
      script.steps = end;
      job.Add(script);
      mean += static_cast<double>(end) / static_cast<double>(ends.size());
    }
    ASSERT_TRUE(job.Play());
    SCOPED_TRACE(job.Describe());
    for (size_t k = 0; k < job.size(); ++k) {
      EXPECT_TRUE(job.trainer(k).calls().back().has_agreed);
      EXPECT_EQ(job.trainer(k).model().origin, job.trainer(0).model().origin);
      EXPECT_GE(job.trainer(k).model().training, mean - 1e-6);
    }
  }
}

// Epochs of 60 steps. The script counts the iterations itself and tells the library no stop, so a
// joiner trains a whole epoch wherever it enters.
CallScript CountingScript(uint64_t local_steps, absl::Duration step_time) {
  CallScript script = UsualScript(/*epoch=*/60, step_time);
  script.local_steps = local_steps;
  script.counts_itself = true;
  return script;
}

TEST(Calls, AJoinerThatReplaysItsEpochCatchesUpWithTheCalls) {
  for (const uint64_t local_steps : {0, 4}) {
    for (const uint64_t joins_at : {20, 85, 105}) {
      CallingJob job(joins_at);
      const CallScript script = CountingScript(local_steps, absl::Seconds(1));
      job.Add(script);
      job.Add(script);
      job.Add(script, joins_at);
      ASSERT_TRUE(job.Play());
      SCOPED_TRACE(job.Describe());
      ExpectOneModelForEachStep(job);
      for (size_t k = 0; k < job.size(); ++k) {
        EXPECT_TRUE(job.trainer(k).calls().back().has_agreed);
        EXPECT_EQ(job.trainer(k).model().step, script.steps);
        EXPECT_GE(job.trainer(k).model().training, 0.95 * script.steps);
      }
    }
  }
}

// For one of five causes, the last machine may still train when the others make their final call.
// Unless it gets their model, its own last call must fail, and its checkpoint must rank below
// theirs. Checkpoints are ranked by shared_step().
TEST(Calls, ALoopThatOutlastsItsRunNeitherAgreesNorOutranksTheLastModel) {
  enum Cause : uint8_t { kLastEpoch, kFromTheStart, kUnevenEpoch, kExtraCall, kPause, kCauses };
  for (uint64_t seed = 0; seed < uint64_t{8} * kCauses; ++seed) {
    const uint64_t cause = seed / 8;
    // The seed's three low bits vary the local steps, the write's duration and the run's size.
    CallScript script = CountingScript(/*local_steps=*/seed & 4, absl::Milliseconds(700));
    script.writing = absl::Seconds((seed & 2) != 0 ? 20 : 0);
    CallingJob job(seed);
    for (uint64_t k = 0; k <= seed % 2; ++k) job.Add(script);
    script.keeps_past_stops = cause == kFromTheStart;
    script.skipped_iterations = cause == kUnevenEpoch ? 3 : 0;
    script.extra_call = cause == kExtraCall ? 190 : 0;
    script.late_call = cause == kPause ? 180 : 0;
    uint64_t joins_at = 0;
    if (cause == kLastEpoch) joins_at = 220;
    if (cause == kFromTheStart || cause == kUnevenEpoch) joins_at = 100;
    job.Add(script, joins_at);
    ASSERT_TRUE(job.Play());
    SCOPED_TRACE(job.Describe());
    const CallReport& last = job.trainer(0).calls().back();
    EXPECT_GE(last.model.training, 0.9 * script.steps);
    const CallingTrainer& late = job.trainer(job.size() - 1);
    if (job.size() == 2 && !last.has_agreed) {
      // Neither of two machines is a majority. The late one may succeed only if it lacks no
      // training.
      EXPECT_TRUE(!late.calls().back().has_agreed || late.model().training >= last.model.training);
      continue;
    }
    EXPECT_TRUE(last.has_agreed);
    if (late.model().origin == last.model.origin) continue;
    EXPECT_FALSE(late.calls().back().has_agreed);
    EXPECT_LT(late.shared_step(), last.model.step);
  }
}

// The joiner either tells the library its stops, or trains further than a late loop would.
TEST(Calls, AJoinerThatIsNotLateCarriesTheRunOnAfterTheFoundersHaveLeft) {
  for (const bool counts_itself : {false, true}) {
    CallScript script = CountingScript(0, absl::Milliseconds(100));
    script.counts_itself = counts_itself;
    CallingJob job(/*seed=*/1);
    job.Add(script);
    job.Add(script);
    script.steps += script.epoch;
    job.Add(script, 20);
    ASSERT_TRUE(job.Play());
    EXPECT_TRUE(job.trainer(2).calls().back().has_agreed) << job.Describe();
  }
}

}  // namespace
}  // namespace weightmesh::sim
