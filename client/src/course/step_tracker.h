// StepTracker: keeps a replica's step counter in line with the rest of its run. All replicas should
// be at the same step, so that their learning-rate schedules agree and they finish together. A
// replica that is slow, has paused or joins late therefore jumps ahead. The class has no clock or
// I/O.
//
// Terms:
// - A *round* is one sync, in which each replica exchanges weights with a few peers.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
// - The *registers* (`marks` in the C interface) are a few words that travel with each round. Every
//   replica keeps the largest value that it has seen, so all come to agree without a leader.
// - The *stop* is the step at which the trainer's loop ends, if the trainer says so.
// - The *founders* are the replicas that start a run, and a *joiner* copies their weights later.
// - A loop with its own counter does not notice a jump, and so has a *surplus* of iterations.
//
// A replica is in one of three states:
//
//   settled  It is connected (last_.in_mesh), and knows the run's step. All settled replicas
//            publish a round at the same step. Founders begin here.
//   joining  It has taken over the others' weights (is_joining_), and its step may be too low.
//            The first round that brings another replica's step settles it.
//   alone    It is disconnected. It skips nothing, and tries a round after each step to find the
//            run. If the run's weights then replace its own, it is joining, or else as before.
//
// Invariants, which tests/client/course checks:
// - Only a resume, the start of a run, a join, a consensus and a surplus can lower the step.
// - A replica that cannot know the step of a round stays behind. Replicas take the highest step
//   that they receive, so one that is ahead would make all others skip.
// - With local_steps="auto", a replica can miss a change of the interval between rounds, and
//   publish a round at another step than the others. If nobody has passed it, it then trains up to
//   their next round.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "client/src/course/course_settings.h"
#include "client/src/course/late_calls.h"
#include "client/src/course/max_registers.h"
#include "client/src/course/surplus.h"

namespace weightmesh::client {

// What the planner has decided about one event. These become fields of weightmesh_plan.
struct Decision {
  uint64_t skipped = 0;       // the steps that the replica has jumped over
  bool wants_record = false;  // the event must be repeated with another replica's planner state
  uint64_t advice = 0;        // whether to take part in a consensus: a weightmesh_advice
  std::string notice;         // a message for the user
};

class StepTracker {
 public:
  // What the last entry into the run, round or consensus has shown.
  struct LastSync {
    uint64_t kind = 0;  // a weightmesh_event_kind
    bool in_mesh = false;
    // The replica has taken over weights, and has not mixed a round since.
    bool has_taken_over = false;
    // No other replica has come to it, so the run's rounds go on as if nothing had happened.
    bool was_consensus_without_round = false;
    uint64_t received_step = 0;  // the highest step among the peers' weights; 0: none came
    uint64_t rounds_before = 0;  // how many rounds the others have before a joiner's first
    // The step of the run's last round. It equals the replica's step, except after a join, or
    // with "auto" on a replica that trains up to the others' next round.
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
  const LastSync& last() const { return last_; }
  bool is_joining() const { return is_joining_; }
  uint64_t rounds_since_join() const { return rounds_since_join_; }
  // The replica is joining, and its second round has not ended. So its registers may be old.
  bool IsNew() const { return is_joining_ && rounds_since_join_ < 2; }
  // Whether others wait in a consensus that this replica has not been in.
  bool ConsensusIsDue() const;
  // The trainer wants a consensus. Decides whether it should wait for one, or has missed it.
  void AdviseOnConsensus(const weightmesh_event& event, Decision* decision);

  // Call these two after each entry, round and consensus. The first takes the event's registers,
  // and the second moves the step. `round_step` is the step of the run's newest round, and
  // `steps_taken` is how many the trainer has taken since its last round. If Follow sets
  // `wants_record`, it has changed nothing, and must be repeated with `event.has_asked`.
  void ReceiveRegisters(const weightmesh_event& event);
  void Follow(const weightmesh_event& event, uint64_t round_step, uint64_t steps_taken,
              Decision* decision);
  // Enters the state "joining" without moving the step.
  void BeginJoining();

 private:
  // The parts of Follow, which step_tracker.cc describes.
  void TakeOver(const weightmesh_event& event, uint64_t round_step);
  void StartRunAt(uint64_t step);
  bool TrainsUpToNextRound(const weightmesh_event& event) const;
  void CatchUp(const weightmesh_event& event, uint64_t round_step, uint64_t steps_taken,
               Decision* decision);
  void TakeAgreedStep(const weightmesh_event& event, Decision* decision);
  void RememberSync(const weightmesh_event& event, uint64_t plan_from_step);
  void FollowSurplus(const weightmesh_event& event, uint64_t step_before, uint64_t round_step,
                     uint64_t steps_taken, Decision* decision);
  uint64_t StepToCatchUp(const weightmesh_event& event, uint64_t round_step,
                         uint64_t steps_taken) const;

  CourseSettings settings_;
  uint64_t step_ = 0;
  MaxRegisters registers_;
  LastSync last_;
  // The step of the last consensus that this replica was in; -1 before the first.
  int64_t attended_consensus_step_ = -1;
  std::optional<uint64_t> equal_weights_step_;  // when all replicas last had equal weights
  // These two compensate for a loop with its own counter, which does not notice a jump.
  Surplus surplus_;
  LateCalls late_calls_;
  bool loop_has_own_counter_ = false;  // the trainer gave no stop with its last step
  uint64_t silent_rounds_ = 0;         // rounds in a row in which no peer's step arrived
  bool has_reported_surplus_ = false;
  bool is_joining_ = false;
  uint64_t rounds_since_join_ = 0;
};

}  // namespace weightmesh::client
