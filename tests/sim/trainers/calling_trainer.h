// CallingTrainer: a simulated trainer for tests of Mesh.consensus(), the exact average of all
// replicas. It acts out a training script that runs in epochs and *calls* a consensus at the end of
// each. A CallScript describes that script and its irregularities. The library's real planner and
// rules decide what each call does, and a CallReport records the result.
//
// A *stop* is the step at which the script's current loop ends. In a *meeting*, the trainer waits
// for its daemon to say who takes part in the average.
#pragma once

#include <cstdint>
#include <vector>

#include "client/src/consensus/call_rules.h"
#include "client/src/course/course_driver.h"
#include "daemon/core/base/hash.h"
#include "tests/sim/trainers/step_trainer.h"

namespace weightmesh::sim {

// A late call comes after the others' idle timeout has passed.
constexpr absl::Duration kLateCallDelay = absl::Seconds(85);
static_assert(kLateCallDelay > absl::Milliseconds(client::kConsensusIdleTimeoutMs));

struct CallScript {
  uint64_t steps = 0;
  uint64_t epoch = 0;  // each multiple of it is a stop, with a call
  uint64_t local_steps = 0;
  absl::Duration step_time;
  absl::Duration validation;                         // the pause before each call at a stop
  absl::Duration writing;                            // the pause after that call
  absl::Duration period = absl::InfiniteDuration();  // between timed calls
  // After a join, the script begins with its first epoch, and calls at the stops that the run has
  // already passed.
  bool keeps_past_stops = false;
  // The script tells the library no stop. It counts `epoch` iterations before each call by itself,
  // also after a join.
  bool counts_itself = false;
  uint64_t skipped_iterations = 0;  // iterations that it leaves out of its first epoch
  // The step at which each irregularity happens, or 0 for never.
  uint64_t extra_call = 0;
  uint64_t left_out_call = 0;
  uint64_t late_call = 0;  // it is delayed by kLateCallDelay
  uint64_t dies_in_call = 0;
};

struct CallReport {
  uint64_t called_at = 0;  // a step
  bool has_agreed = false;
  bool is_half = false;  // exactly half of the run has this model
  StepModel model = {};  // after the call. Each step adds noise to `model.origin`.
  absl::Duration longest_wait = {};
};

class CallingTrainer final : public StepTrainer, private client::CourseDriver::Trainer {
 public:
  CallingTrainer(SimNode* node, FoundingRecord founding, const CallScript& script, uint64_t seed);

  void Poll(absl::Duration now) override;

  const std::vector<CallReport>& calls() const { return calls_; }
  uint64_t steps_taken() const { return steps_taken_; }
  // Up to this step, the weights contain the whole run's training. Checkpoints are ranked by it.
  uint64_t shared_step() const;

 private:
  enum class ScriptState : uint8_t { kTraining, kValidating, kMeeting, kAveraging };

  client::Status OnStage(weightmesh_stage /*stage*/, weightmesh_event* /*event*/) override {
    return {};
  }
  void BeginTraining() override;
  void TakeStep() override {}
  weightmesh_event EventOf(weightmesh_event_kind kind) const;
  // Gives the event to the planner, and adopts the step of its new plan.
  void Apply(const weightmesh_event& event);
  void UpdateMembership();
  // Acts on `script_state_`. It runs only between rounds (exchanges of weights).
  void AdvanceScript();
  // The case kTraining: ends the script or its loop, begins a call, or takes a step.
  void FollowScript();
  void BeginValidation();
  void TrainOneStep();
  void EndRound();
  // A call makes *attempts*, each of which alternates meetings and averaging rounds. RequestMeeting
  // with `first` begins one. ConcludeAttempt begins another if the library's rules find this one
  // early, and otherwise ends the call.
  void BeginCall(uint64_t stop);
  void RequestMeeting(bool first);
  void EndMeeting();
  bool has_begun_averaging() const { return first_round_ != kNoRound; }
  void BeginAveragingRound();
  void ConcludeAttempt();
  void EndCall(bool has_agreed);

  CallScript script_;
  CounterRng rng_;
  client::SyncPlanner planner_;
  weightmesh_plan plan_ = {};
  ScriptState script_state_ = ScriptState::kTraining;
  uint64_t stop_ = 0;                                 // the end of the current loop
  uint64_t iterations_ = script_.skipped_iterations;  // taken in the current loop
  uint64_t steps_taken_ = 0;
  absl::Duration saved_at_;  // the end of the last call, from which `period` counts
  std::vector<CallReport> calls_;

  // The state of the current call.
  client::Caller caller_;
  bool ends_loop_ = false;    // the call is at a stop, and not extra or timed
  absl::Duration called_at_;  // when the current attempt began
  uint64_t meetings_ = 0;     // requested since the last entry into the run
  Round first_round_{};       // of the current attempt; kNoRound: none yet
};

}  // namespace weightmesh::sim
