// Runs a replica's sync schedule (its *course*). The SyncPlanner is a pure state machine, which
// takes *events* and returns a plan. This file feeds it those events in the right order, and calls
// back to the trainer for the real work, the *stages*. One sync round is:
//
//   stage PREPARE        the trainer makes its weights ready
//   event BEFORE_ROUND   the planner says what to send along with them
//   stage EXCHANGE       the weights are exchanged with the peers
//   event AFTER_ROUND    the planner learns the others' step
//   stage FOLLOW         the trainer's schedulers follow that step
//   event MEASURED       the planner learns the times, and plans the next round
//   stage FINISH         the plan is complete
//
// If the planner needs another replica's saved state (a *record*) for an event, the stage RECORD
// fetches it, and the event is repeated.
#include "client/src/course/course_driver.h"

namespace weightmesh::client {

// Submits the event, and then runs rounds for as long as one is due.
Status CourseDriver::Drive(const weightmesh_event& event) {
  Status status = Apply(event);
  const bool may_start_rounds =
      event.kind == WEIGHTMESH_EVENT_STEP || event.kind == WEIGHTMESH_EVENT_AFTER_ENTRY;
  while (status.ok() && may_start_rounds && plan_.is_round_due != 0) {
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

// Submits one event. After an entry into the run, a round or a consensus (an exact average of all
// replicas), the step may have changed, so the last three lines of the table follow.
Status CourseDriver::Apply(weightmesh_event event) {
  if (!IsAfterSync(event)) {
    // Other events may carry a loss, and `marks`: numbers that the replicas merge by their maximum.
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

// Gives the planner one event, fetches a record if it asks for one, and shows its notice to the
// user.
Status CourseDriver::Submit(weightmesh_event event) {
  Status status = planner_.Handle(event, &plan_);
  if (status.ok() && plan_.wants_record != 0) {
    auto record_event = WEIGHTMESH_INIT(weightmesh_event);
    record_event.kind = WEIGHTMESH_EVENT_RECORD;
    status = trainer_.OnStage(WEIGHTMESH_STAGE_RECORD, &record_event);
    if (status.ok() && record_event.record != nullptr)
      status = planner_.Handle(record_event, &plan_);
    event.has_asked = 1;
    if (status.ok()) status = planner_.Handle(event, &plan_);
  }
  if (status.ok() && plan_.notice[0] != '\0')
    status = trainer_.OnStage(WEIGHTMESH_STAGE_NOTICE, &event);
  plan_.notice[0] = '\0';
  return status;
}

}  // namespace weightmesh::client
