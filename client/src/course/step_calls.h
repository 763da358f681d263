// StepCalls: the part of the SyncPlanner that only local_steps="auto" needs. It is trivially
// copyable.
//
// In that mode the trainer calls the library after every training step, to send and receive slices
// of the weights. Every few steps that call also ends a *round*, in which the replicas exchange
// only their step numbers and a few shared words, so that they stay at the same step. The planner
// must therefore tell calls that end a round from those that do not, and add up the time between
// rounds.
#pragma once

#include <array>
#include <cstdint>

#include "client/include/weightmesh/course.h"

namespace weightmesh::client {

// Whether the event reports a sync that has ended. The event MEASURED follows each of these.
inline bool IsAfterSync(const weightmesh_event& event) {
  return event.kind == WEIGHTMESH_EVENT_AFTER_ENTRY || event.kind == WEIGHTMESH_EVENT_AFTER_ROUND ||
         event.kind == WEIGHTMESH_EVENT_AFTER_CONSENSUS;
}

class StepCalls {
 public:
  // A training step has ended, so a call is due. `speed` is the share of the run's steps that this
  // replica takes.
  void CountStep(double speed, bool ends_round) {
    speed_ = speed;
    is_due_ = true;
    keeps_round_ = !ends_round;
  }
  // Takes the measurements of every event, and adds the training time of the round's earlier calls
  // to it. Returns true if the round goes on, so that the planner must ignore the event.
  bool Absorb(weightmesh_event* event);
  // Fills in the settings of the next call.
  void Describe(weightmesh_streaming* streaming) const;

  // The kind of training as one number for a checkpoint: a weightmesh_regime if that is known, 1 if
  // the run only looks like training from scratch, and otherwise 0.
  uint64_t SaveRegime() const;
  void LoadRegime(uint64_t saved);

  bool is_due() const { return is_due_; }
  double speed() const { return speed_; }
  uint64_t local_steps() const { return local_steps_; }

 private:
  double StepSeconds() const;

  bool is_due_ = false;       // the call of the current step has not been made yet
  bool keeps_round_ = false;  // that call does not end the round
  double seconds_ = 0;        // the training time since the last round, before the current step
  double speed_ = 1;          // the share of the run's steps that this replica takes
  uint64_t local_steps_ = 2;  // the measured steps between two syncs of a weight
  // Whether the weights move too fast for fine-tuning: at present, and according to the checkpoint.
  bool is_from_scratch_ = false;
  bool was_from_scratch_ = false;
  // Whether the run is known to be pretraining or fine-tuning (a weightmesh_regime): at present,
  // and according to the checkpoint. 0 means that it is not known.
  uint64_t regime_ = 0;
  uint64_t resumed_regime_ = 0;
  // The durations of the trainer's last three steps. The processes of one replica may differ in
  // these.
  std::array<double, 3> step_seconds_ = {};
};

}  // namespace weightmesh::client
