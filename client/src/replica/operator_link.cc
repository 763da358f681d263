// The trainer's side of the commands `weightmesh stop`, `checkpoint` and `status`.
//
// The daemon writes an operator's request into shared memory, with a rising number,
// its *ticket*. The trainer polls for it, saves, and answers with that ticket. The answer is part
// of the *report*, which also has the last checkpoint, the progress, and the timings (the
// *effort*). The report is sent whenever it changes, and anew after the replica has reconnected.
//
// In its loop the trainer calls ReportStep or ReportRound, and Poll. After a write it calls
// ReportCheckpoint. All of them edit `report_`, and set `has_changed_` so that Send transmits it.
// `report_.answered` is the highest ticket that has been answered, and `report_.error` is empty
// unless the last write has failed. `meter_` collects the timings, which are due at `effort_due_`.
#include "client/src/replica/operator_link.h"

#include <algorithm>
#include <chrono>
#include <cmath>
#include <cstring>
#include <string>
#include <utility>

namespace weightmesh::client {
namespace {

// A daemon that reads nothing for so long counts as lost.
constexpr std::chrono::seconds kReportWait{3};
// The timings are reported once in this many seconds. The first steps are reported more often, so
// that a short run has a speed, too.
constexpr double kEffortSecondsMax = 1;

std::string AtMost(const char* text, size_t bytes_max) { return {text, strnlen(text, bytes_max)}; }

}  // namespace

// Whether the replica is connected to a daemon.
bool OperatorLink::CanReport() const {
  return participation_.is_attached() && !session_.channel().in_child();
}

// Returns the pending requests. The first call also tells the daemon that this trainer follows
// them.
// Here and below, a replica without a daemon is no error. Only a misused handle is (INVALID).
Status OperatorLink::Poll(weightmesh_requests* requests) {
  if (Status status = participation_.CheckAttached(); status.code == WEIGHTMESH_INVALID) {
    return status;
  }
  if (!report_.is_steerable) has_changed_ = true;
  report_.is_steerable = true;
  Send();
  if (!CanReport()) return {};
  const steering::Request request = steering::GetRequest(session_.page());
  // Every request asks for a checkpoint. The trainer gets its ticket, or 0 if it has answered that.
  requests->checkpoint = request.ticket > report_.answered ? request.ticket : 0;
  requests->stop = IsStopped(request) ? 1 : 0;
  // Such a stop may wait for the script's own next checkpoint.
  requests->at_next_save = request.at_next_save ? requests->stop : 0;
  return {};
}

// Whether a stop is in force. One that was answered with a failed write is void, so that the
// trainer does not lose its model.
bool OperatorLink::IsStopped(const steering::Request& request) const {
  const bool has_write_failed = request.ticket <= report_.answered && !report_.error.empty();
  return request.stops && !has_write_failed;
}

// Whether an operator has stopped the run although it had further steps to go after `step`.
bool OperatorLink::CutsRunShort(uint64_t step) const {
  return step < report_.run_steps && CanReport() &&
         IsStopped(steering::GetRequest(session_.page()));
}

// Reports a written checkpoint or an `error`, and thereby answers the ticket `request`.
Status OperatorLink::ReportCheckpoint(uint64_t request, uint64_t step, const char* path,
                                      const char* error) {
  if (Status status = participation_.CheckAttached(); status.code == WEIGHTMESH_INVALID) {
    return status;
  }
  const char* const required_text = error == nullptr ? path : error;
  if (required_text == nullptr || *required_text == '\0') {
    return Invalid("path or error is empty: name the checkpoint, or say why it was not written");
  }
  Send();  // after a reconnection this clears the answers, so it must come first
  report_.error = error == nullptr ? "" : AtMost(error, steering::kErrorBytesMax);
  const std::optional<uint64_t> resume_step = std::exchange(next_resume_step_, std::nullopt);
  if (error == nullptr) {
    report_.path = AtMost(path, steering::kPathBytesMax);
    report_.step = step;
    report_.resume_step = resume_step;
    saved_at_ = Clock::now();
  }
  // A ticket above the daemon's newest is from before its restart, and must not answer a future
  // one.
  if (CanReport() && request <= steering::GetRequest(session_.page()).ticket) {
    report_.answered = std::max(report_.answered, request);
  }
  has_changed_ = true;
  Send();
  return {};
}

// For a script that resumes only from checkpoints that it writes itself. It says that the file of
// the next ReportCheckpoint holds only weights, and that a restart goes on from `step` instead.
Status OperatorLink::ReportResumeStep(uint64_t step) {
  if (Status status = participation_.CheckAttached(); status.code == WEIGHTMESH_INVALID) {
    return status;
  }
  next_resume_step_ = step;
  return {};
}

// Records something that only the trainer knows: a loss, the time of a collective, or a failure.
Status OperatorLink::Tell(uint32_t fact, double value) {
  if (fact == WEIGHTMESH_TELL_LOSS) {
    meter_.AddLoss(value);
  } else if (fact == WEIGHTMESH_TELL_COLLECTIVE && std::isfinite(value) && value >= 0) {
    meter_.AddCollective(value);
  } else if (fact == WEIGHTMESH_TELL_FAILURE) {
    meter_.NoteFailure();
  } else {
    return Invalid(
        "fact is unknown, or its value is no time: see WEIGHTMESH_TELL_LOSS in steering.h");
  }
  return {};
}

// Counts a step of a trainer that lets the library schedule its syncs (it *follows a course*).
// `run_step` is the step that all replicas share, `run_steps` the run's length or 0, and
// `local_steps` the present interval between syncs.
void OperatorLink::ReportStep(uint64_t run_step, uint64_t run_steps, uint64_t local_steps) {
  if (!follows_course_) meter_.Restart();  // the rounds so far were no training steps
  follows_course_ = true;
  if (report_.run_steps != run_steps || report_.local_steps != local_steps) has_changed_ = true;
  report_.run_steps = run_steps;
  report_.local_steps = local_steps;
  CountStep(run_step);
}

// Other trainers do not report their steps, so each sync round counts as one.
void OperatorLink::ReportRound(uint64_t run_step) {
  if (!follows_course_) CountStep(run_step);
}

// Adds a step to the timings, and sends them if that is due.
void OperatorLink::CountStep(uint64_t run_step) {
  if (!CanReport()) return;
  Send();  // after a reconnection this restarts the meter, so it must come first
  meter_.CountStep(run_step);
  if (Clock::now() < effort_due_) return;
  ReportEffort();
  // The pause equals the time measured so far, so it doubles until it reaches the limit.
  const std::chrono::duration<double> pause(std::min(report_.effort.seconds, kEffortSecondsMax));
  effort_due_ = Clock::now() + std::chrono::duration_cast<Clock::duration>(pause);
}

// Sends the timings now. The engine adds those of the sync itself.
void OperatorLink::ReportEffort() {
  if (!CanReport()) return;
  report_.effort = meter_.Take();
  model_.engine->DescribeEffort(&report_.effort);
  has_changed_ = true;
  Send();
}

// Sends the report if it has changed. After a reconnection it is sent in any case, without the
// answers and timings that belonged to the previous connection.
void OperatorLink::Send() {
  if (!CanReport()) return;
  const bool is_new_connection = session_.page().has_reported.load() == 0;
  if (!is_new_connection && !has_changed_) return;
  if (is_new_connection) {
    report_.answered = 0;
    report_.effort = {.has_failed = report_.effort.has_failed};
    meter_.Restart();
  }
  session_.page().has_reported.store(1);
  has_changed_ = false;
  const Clock::time_point now = Clock::now();
  report_.age_ms = std::chrono::duration_cast<std::chrono::milliseconds>(now - saved_at_).count();
  const Status status = session_.channel().Send(attach::MessageType::kTrainerReport,
                                                steering::Encode(report_), now + kReportWait);
  // A daemon that takes no report in time counts as lost. One that has hung up is left to the next
  // sync round, which finds out why, and may join again at once.
  if (!status.ok() && !session_.link().IsGone()) participation_.LoseDaemon(status.message);
}

}  // namespace weightmesh::client
