// CourseDriver: runs the loop around a SyncPlanner, which decides when a replica syncs. It gives
// the planner one event, such as a training step, and then runs every round that is due. At each
// *stage* of a round it calls back to the trainer's side. C, Python and the simulator differ only
// in those callbacks. It has no clock or I/O.
#pragma once

#include "client/src/course/sync_planner.h"

namespace weightmesh::client {

class CourseDriver {
 public:
  class Trainer {
   public:
    virtual ~Trainer() = default;
    // As weightmesh_drive.on_stage. A failure ends the driver's call.
    virtual Status OnStage(weightmesh_stage stage, weightmesh_event* event) = 0;
  };

  // All must outlive this. `plan` is up to date at each stage, and after each call.
  CourseDriver(SyncPlanner* planner, weightmesh_plan* plan, Trainer* trainer)
      : planner_(*planner), plan_(*plan), trainer_(*trainer) {}

  // weightmesh_course_drive: Apply, and after a step or an entry the rounds that are due.
  Status Drive(const weightmesh_event& event);
  // The event with its stages, but no round. For a caller that cannot wait in one.
  Status Apply(weightmesh_event event);

 private:
  // The event alone, with a record if it needs one, and its notice.
  Status Submit(weightmesh_event event);

  SyncPlanner& planner_;
  weightmesh_plan& plan_;
  Trainer& trainer_;
};

}  // namespace weightmesh::client
