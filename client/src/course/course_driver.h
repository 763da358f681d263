// CourseDriver: gives a SyncPlanner an event, and goes through all that follows from it. C, Python
// and the simulation differ only in what they do at each stage. It has no clock and no I/O.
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
