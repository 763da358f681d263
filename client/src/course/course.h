// Course: when a round is due, how many steps a slow replica skips, and which outer step and peers
// hold. Events go in, and a plan comes out; weightmesh/course.h describes both. It has no clock and
// no I/O, and is trivially copyable.
//
// A replica that is behind takes the step that it receives from the others. So one that is ahead
// would make all others skip. Where a replica cannot know the step of a round, it stays behind.
//
//   settled  last_.in_mesh && !has_joined_. All settled replicas publish a round at one step, and
//            change their local steps, peers and outer step together. Founders begin here.
//   joined   has_joined_. It has taken over weights, and its step may be too low. For two rounds it
//            proposes nothing (IsNew). The first round that brings a step settles it.
//   alone    !last_.in_mesh. It skips nothing, and a round is due after each step, to look for the
//            run. It is joined if the run's weights then replace its own, and otherwise as before.
//
// Only a resume, a start and a join can lower step_. tests/client/course checks these invariants.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string>

#include "client/include/weightmesh/course.h"
#include "client/src/base/status.h"
#include "client/src/course/cadence.h"
#include "client/src/course/course_settings.h"
#include "client/src/course/interval.h"
#include "client/src/course/loss_curve.h"
#include "client/src/course/marks.h"
#include "client/src/course/pace.h"

namespace weightmesh::client {

class Course {
 public:
  Course() = default;
  // `record` is from the checkpoint of `step`, or null.
  Course(const CourseSettings& settings, uint64_t step, const weightmesh_record* record);

  // Fills the whole of `plan`. INVALID if the event has an unknown kind or a value that is out of
  // range; nothing has changed then. `event.record` is null or a whole struct.
  Status Tell(const weightmesh_event& event, weightmesh_plan* plan);

  // What the events MARKS and LOSS do.
  void RaiseMarks(Marks::Values marks) { marks_.Raise(marks); }
  void AddLoss(double loss) {
    if (Look().wants_loss != 0) curve_.Add(loss);
  }

  // The plan, without what only the last event has decided.
  weightmesh_plan Look() const;
  weightmesh_record Record() const;
  weightmesh_streaming Streaming() const;
  const CourseSettings& settings() const { return settings_; }

 private:
  // What one event has decided.
  struct Answer {
    uint64_t skipped = 0;
    bool wants_record = false;
    uint64_t advice = 0;
    std::string notice;
  };
  // Of the last entry, round or consensus.
  struct LastCall {
    uint64_t kind = 0;
    bool in_mesh = false;
    // The replica has taken over weights, and has not mixed a round since.
    bool has_taken_over = false;
    uint64_t heard_step = 0;
    uint64_t rounds_before = 0;
    // The step of the run's last round. Only on a replica that has joined can it differ from step_.
    uint64_t round_step = 0;
  };

  // course.cc: the step, the marks and the consensus.
  void Resume(uint64_t step, const weightmesh_record* record);
  void CountStep(const weightmesh_event& event, Answer* answer);
  void AdviseOnConsensus(const weightmesh_event& event, Answer* answer);
  void Follow(const weightmesh_event& event, Answer* answer);
  void TakeOver(const weightmesh_event& event);
  void Found(uint64_t step);
  uint64_t StepToCatchUp(const weightmesh_event& event, uint64_t round_step) const;
  bool ConsensusIsDue() const;
  Marks MarksToTell() const;

  // course_planning.cc: the next interval.
  void PlanWholeModel(const weightmesh_event& event, Answer* answer);
  void PlanFragments(const weightmesh_event& event, Answer* answer);
  void MeasureRound(const weightmesh_event& event, double speed);
  void LearnWarmUp(const weightmesh_event& event, Answer* answer);
  uint64_t StepOfNextRound(uint64_t last_round) const;
  void ChooseRhythm(Answer* answer);
  Cadence MarkedCadence(uint64_t step) const;
  RhythmLimits Limits() const;
  // The rhythm that the marks give after a round of `step`; none: the given local steps hold.
  std::optional<Rhythm> RhythmAt(uint64_t step) const;
  // The step of the round that follows the round number `round`, which was published at `step`.
  uint64_t StepAfter(uint64_t step, uint64_t round, const std::optional<Rhythm>& rhythm) const;
  // Counts the steps since the last round in `pace`. Returns Pace::Add.
  uint64_t AddToPace(double seconds, Pace* pace) const;
  uint64_t LocalSteps() const;
  uint64_t StartEnd() const;
  std::optional<uint64_t> FirstLocalStep() const;
  bool FollowsCadence(uint64_t step) const { return settings_.is_auto() || step < StartEnd(); }
  // The replica has joined, and its second round has not ended. So its marks may be old.
  bool IsNew() const { return has_joined_ && rounds_since_join_ < 2; }
  // The replica has had at most two rounds since it has joined. In the second its step may jump.
  bool HasJustJoined() const { return may_have_missed_rise_ && rounds_since_join_ < 3; }

  CourseSettings settings_;
  uint64_t step_ = 0;
  Marks marks_;
  Marks offered_;               // only for the next call: a replica that is alone tells nobody
  int64_t own_consensus_ = -1;  // the step of the last consensus that this replica was in
  std::optional<uint64_t> founded_at_;  // the step at which the run has started with this replica
  bool has_joined_ = false;             // and has heard no step since, so its own may be too low
  uint64_t rounds_since_join_ = 0;
  LastCall last_;
  Interval interval_;
  Pace pace_;
  bool has_told_slow_ = false;

  // Without fragments.
  LossCurve curve_;
  bool has_begun_ = false;
  uint64_t steps_without_loss_ = 0;

  // With fragments.
  uint64_t warm_up_steps_ = 0;
  bool may_have_missed_rise_ = false;  // the warm-up may have ended while this replica joined
  bool lacks_record_ = false;          // it has resumed without one, and has had no round since
  std::optional<Rhythm> rhythm_;       // none: the given local steps hold
  Rhythm told_rhythm_;
  uint64_t replicas_ = 0;
  uint64_t peers_in_flight_ = 1;
  uint64_t rounds_in_step_ = 0;
  double step_seconds_ = 0;
  double steps_owed_ = 0;             // a slow replica's share of an interval is no whole number
  std::array<double, 5> needs_ = {};  // of the last rounds, as a ring
  uint64_t need_count_ = 0;
};

}  // namespace weightmesh::client
