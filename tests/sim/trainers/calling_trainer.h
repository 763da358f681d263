// CallingTrainer: a StepTrainer whose script loops over stops and calls consensuses. The library's
// own planner and call rules make its decisions.
#pragma once

#include <cstdint>
#include <vector>

#include "client/src/consensus/call_rules.h"
#include "client/src/course/course_driver.h"
#include "daemon/core/base/hash.h"
#include "tests/sim/trainers/step_trainer.h"

namespace weightmesh::sim {

struct CallScript {
  uint64_t steps = 0;
  uint64_t epoch = 0;  // each multiple is a stop, with a call
  uint64_t local_steps = 0;
  absl::Duration step_time;
  absl::Duration validation;                         // before each call at a stop
  absl::Duration writing;                            // after it
  absl::Duration period = absl::InfiniteDuration();  // of calls by the clock
  bool keeps_past_stops = false;                     // after a join
  // The script names no stop, and takes `epoch` turns before each call, also after a join.
  bool counts_itself = false;
  uint64_t skipped_turns = 0;  // of its first epoch
  // Steps; 0: none.
  uint64_t extra_call = 0;
  uint64_t left_out_call = 0;
  uint64_t late_call = 0;  // it comes 85 s late
  uint64_t dies_in_call = 0;
};

struct CallReport {
  uint64_t called_at = 0;
  bool has_agreed = false;
  bool is_half = false;
  StepModel model = {};  // afterwards. Each step adds noise to `origin`.
  absl::Duration longest_wait = {};
};

class CallingTrainer final : public StepTrainer, private client::CourseDriver::Trainer {
 public:
  CallingTrainer(SimNode* node, FoundingRecord founding, const CallScript& script, uint64_t seed);

  void Poll(absl::Duration now) override;

  const std::vector<CallReport>& calls() const { return calls_; }
  uint64_t steps_taken() const { return steps_taken_; }
  // Up to this step the weights have the run's training. It ranks the checkpoints.
  uint64_t shared_step() const;

 private:
  enum class Doing : uint8_t { kTraining, kValidating, kMeeting, kAveraging };

  client::Status OnStage(weightmesh_stage /*stage*/, weightmesh_event* /*event*/) override {
    return {};
  }
  void BeginTraining() override;
  void TakeStep() override {}
  weightmesh_event EventOf(weightmesh_event_kind kind) const;
  void Apply(const weightmesh_event& event);
  void Look();
  void FollowScript();
  void EndRound();
  void BeginCall(uint64_t stop);
  void Meet(bool first);
  void EndMeeting();
  void EndCall(bool has_agreed);

  CallScript script_;
  CounterRng rng_;
  client::SyncPlanner planner_;
  weightmesh_plan plan_ = {};
  Doing doing_ = Doing::kTraining;
  uint64_t stop_ = 0;                       // of the present loop
  uint64_t turns_ = script_.skipped_turns;  // of that loop
  uint64_t steps_taken_ = 0;
  absl::Duration saved_at_;
  std::vector<CallReport> calls_;

  // Of the present call.
  client::Caller caller_;
  bool ends_loop_ = false;
  absl::Duration called_at_;
  uint64_t meetings_ = 0;
  Round first_round_{};
};

}  // namespace weightmesh::sim
