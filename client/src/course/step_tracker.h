// StepTracker: keeps a replica's step counter in line with the rest of its run, across rounds,
// joins and consensuses. It has no clock or I/O.
//
// A replica is in one of three states:
//
//   settled  last_.in_mesh && !has_joined_. All settled replicas publish a round at one step, and
//            change their local steps, peers and outer step together. Founders begin here.
//   joined   has_joined_. It has taken over weights, and its step may be too low. For two rounds it
//            proposes nothing (IsNew). The first round that brings a step settles it.
//   alone    !last_.in_mesh. It skips nothing, and a round is due after each step, to look for the
//            run. It is joined if the run's weights then replace its own, and otherwise as before.
//
// Invariants, which tests/client/course checks:
// - Only a resume, a bootstrap, a join, a consensus and a Surplus can lower the step.
// - A replica that cannot know the step of a round stays behind. Replicas take the highest step
//   that they receive, so one that is ahead would make all others skip.
// - With "auto" a replica can miss a change of the stride, and publish a round at another step than
//   the others. One that nobody has passed then skips nothing, and trains up to their next round.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "client/src/course/course_settings.h"
#include "client/src/course/late_calls.h"
#include "client/src/course/max_registers.h"
#include "client/src/course/surplus.h"

namespace weightmesh::client {

// The fields of weightmesh_plan that hold for one event only.
struct Decision {
  uint64_t skipped = 0;
  bool wants_record = false;
  uint64_t advice = 0;
  std::string notice;
};

class StepTracker {
 public:
  // The last entry, round or consensus.
  struct LastCall {
    uint64_t kind = 0;
    bool in_mesh = false;
    // The replica has taken over weights, and has not mixed a round since.
    bool has_taken_over = false;
    uint64_t received_step = 0;
    uint64_t rounds_before = 0;  // of the run, before the first round of a replica that has joined
    // The step of the run's last round. It equals the replica's step, except after a join.
    uint64_t round_step = 0;

    bool is_round() const { return kind == WEIGHTMESH_EVENT_AFTER_ROUND; }
  };

  explicit StepTracker(const CourseSettings& settings) : settings_(settings) {}

  uint64_t step() const { return step_; }
  void set_step(uint64_t step) { step_ = step; }
  // The trainer has taken a step, which stands for `steps` of the run.
  void Count(uint64_t steps, bool has_stop, Decision* decision);
  const MaxRegisters& registers() const { return registers_; }
  MaxRegisters& registers() { return registers_; }
  const LastCall& last() const { return last_; }
  bool has_joined() const { return has_joined_; }
  uint64_t rounds_since_join() const { return rounds_since_join_; }
  // The replica has joined, and its second round has not ended. So its registers may be old.
  bool IsNew() const { return has_joined_ && rounds_since_join_ < 2; }
  // Whether others wait in a consensus that this replica has not been in.
  bool ConsensusIsDue() const;
  void AdviseOnConsensus(const weightmesh_event& event, Decision* decision);

  // Call these two after each entry, round and consensus. `round_step`: the step of the run's
  // newest round. `steps_taken`: by the trainer since its last round.
  void ReceiveRegisters(const weightmesh_event& event);
  void Follow(const weightmesh_event& event, uint64_t round_step, uint64_t steps_taken,
              Decision* decision);
  void BecomeJoined();

 private:
  void TakeOver(const weightmesh_event& event);
  void FollowSurplus(const weightmesh_event& event, uint64_t step_before, uint64_t round_step,
                     uint64_t steps_taken, Decision* decision);
  uint64_t StepToCatchUp(const weightmesh_event& event, uint64_t round_step,
                         uint64_t steps_taken) const;

  CourseSettings settings_;
  uint64_t step_ = 0;
  MaxRegisters registers_;
  LastCall last_;
  int64_t own_consensus_ = -1;          // the step of the last consensus that this replica was in
  std::optional<uint64_t> equal_step_;  // the last at which the run had one model
  Surplus surplus_;
  LateCalls late_calls_;
  bool counts_itself_ = false;  // the trainer's last step had no stop
  uint64_t silent_rounds_ = 0;  // in a row
  bool has_told_surplus_ = false;
  bool has_joined_ = false;
  uint64_t rounds_since_join_ = 0;
};

}  // namespace weightmesh::client
