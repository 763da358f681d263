// The order in which a replica's SyncPlanner gets its events and the trainer its callbacks
// (course_driver.h). One round is:
//
//   stage PREPARE, event BEFORE_ROUND, stage EXCHANGE, event AFTER_ROUND,
//   stage FOLLOW, event MEASURED, stage FINISH
//
// If the planner needs another replica's record for an event, the stage RECORD fetches it, and the
// event is repeated.
#include "client/src/course/course_driver.h"

namespace weightmesh::client {

Status CourseDriver::Drive(const weightmesh_event& event) {
  Status status = Apply(event);
  const bool has_rounds =
      event.kind == WEIGHTMESH_EVENT_STEP || event.kind == WEIGHTMESH_EVENT_AFTER_ENTRY;
  while (status.ok() && has_rounds && plan_.is_round_due != 0) {
    auto round = WEIGHTMESH_INIT(weightmesh_event);
    round.kind = WEIGHTMESH_EVENT_BEFORE_ROUND;
    round.has_stop = event.has_stop;
    round.stop = event.stop;
    status = trainer_.OnStage(WEIGHTMESH_STAGE_PREPARE, &round);
    if (status.ok()) status = Apply(round);
    round.kind = WEIGHTMESH_EVENT_AFTER_ROUND;
    if (status.ok()) status = trainer_.OnStage(WEIGHTMESH_STAGE_EXCHANGE, &round);
    if (status.ok()) status = Apply(round);
  }
  return status;
}

Status CourseDriver::Apply(weightmesh_event event) {
  if (event.kind < WEIGHTMESH_EVENT_AFTER_ENTRY || event.kind > WEIGHTMESH_EVENT_AFTER_CONSENSUS) {
    planner_.RaiseRegisters(event.marks);
    if (event.has_loss != 0) planner_.AddLoss(event.loss);
    return Submit(event);
  }
  Status status = Submit(event);
  if (status.ok()) status = trainer_.OnStage(WEIGHTMESH_STAGE_FOLLOW, &event);
  event.kind = WEIGHTMESH_EVENT_MEASURED;
  if (status.ok()) status = Submit(event);
  return status.ok() ? trainer_.OnStage(WEIGHTMESH_STAGE_FINISH, &event) : status;
}

Status CourseDriver::Submit(weightmesh_event event) {
  Status status = planner_.Handle(event, &plan_);
  if (status.ok() && plan_.wants_record != 0) {
    auto decision = WEIGHTMESH_INIT(weightmesh_event);
    decision.kind = WEIGHTMESH_EVENT_RECORD;
    status = trainer_.OnStage(WEIGHTMESH_STAGE_RECORD, &decision);
    if (status.ok() && decision.record != nullptr) status = planner_.Handle(decision, &plan_);
    event.has_asked = 1;
    if (status.ok()) status = planner_.Handle(event, &plan_);
  }
  if (status.ok() && plan_.notice[0] != '\0')
    status = trainer_.OnStage(WEIGHTMESH_STAGE_NOTICE, &event);
  plan_.notice[0] = '\0';
  return status;
}

}  // namespace weightmesh::client
