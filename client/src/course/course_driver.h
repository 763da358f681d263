// CourseDriver: runs the loop around a SyncPlanner. The *course* is a replica's sync schedule: the
// planner takes *events* of the training loop, and returns a *plan* that says whether a sync
// *round* is due.
//
// The trainer gives the driver one event, such as a finished training step. The driver submits it,
// and then runs every round that is due. It does none of a round's work itself, but calls back to
// the trainer at each *stage*: to prepare the weights, to exchange them, to let the learning-rate
// schedulers follow the step, and so on. C, Python and the simulator differ only in those
// callbacks. It has no clock or I/O.
#pragma once

#include "client/src/course/sync_planner.h"

namespace weightmesh::client {

class CourseDriver {
 public:
  class Trainer {
   public:
    virtual ~Trainer() = default;
    // Does the work of one stage, and enters its results in `event`. weightmesh/course.h lists the
    // stages. A failure ends the driver's call.
    virtual Status OnStage(weightmesh_stage stage, weightmesh_event* event) = 0;
  };

  // All must outlive this. `plan` is up to date at each stage, and after each call.
  CourseDriver(SyncPlanner* planner, weightmesh_plan* plan, Trainer* trainer)
      : planner_(*planner), plan_(*plan), trainer_(*trainer) {}

  // Calls Apply. If the event is a training step or the replica's entry into its run, it then runs
  // the rounds that are due.
  Status Drive(const weightmesh_event& event);
  // Submits the event and runs its stages, but starts no round. This is for a caller that cannot
  // block in one.
  Status Apply(weightmesh_event event);

 private:
  // Gives the planner one event. It also fetches another replica's saved planner state if the
  // planner asks for that, and shows any notice to the user.
  Status Submit(weightmesh_event event);

  SyncPlanner& planner_;
  weightmesh_plan& plan_;
  Trainer& trainer_;
};

}  // namespace weightmesh::client
