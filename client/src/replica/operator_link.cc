// The trainer's side of `weightmesh stop`, `checkpoint` and `status` (operator_link.h). It reads
// operators' requests from the control page, and sends the daemon a report with the last checkpoint
// and the trainer's timings whenever that changes.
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
// The first steps are reported more often, so that a short run has a speed, too.
constexpr double kEffortSecondsMax = 1;

std::string AtMost(const char* text, size_t bytes_max) { return {text, strnlen(text, bytes_max)}; }

}  // namespace

bool OperatorLink::IsHeard() const {
  return participation_.is_attached() && !session_.channel().in_child() &&
         steering::RequestWords(&session_.page()).takes_reports();
}

Status OperatorLink::Poll(weightmesh_requests* requests) {
  if (Status status = participation_.CheckAttached(); status.code == WEIGHTMESH_INVALID) {
    return status;
  }
  has_changed_ |= !std::exchange(report_.is_steerable, true);
  Send();
  if (!IsHeard()) return {};
  const steering::Request request = steering::RequestWords(&session_.page()).Get();
  requests->checkpoint = request.ticket > report_.answered ? request.ticket : 0;
  requests->stop = IsStopped(request) ? 1 : 0;
  requests->at_next_save = request.at_next_save ? requests->stop : 0;
  return {};
}

// After a failed write the trainer trains on.
bool OperatorLink::IsStopped(const steering::Request& request) const {
  return request.stops && (request.ticket > report_.answered || report_.error.empty());
}

bool OperatorLink::CutsRunShort(uint64_t step) const {
  return step < report_.run_steps && IsHeard() &&
         IsStopped(steering::RequestWords(&session_.page()).Get());
}

Status OperatorLink::ReportCheckpoint(uint64_t request, uint64_t step, const char* path,
                                      const char* error) {
  if (Status status = participation_.CheckAttached(); status.code == WEIGHTMESH_INVALID) {
    return status;
  }
  if (error == nullptr ? path == nullptr || *path == '\0' : *error == '\0') {
    return Invalid("path or error is empty: name the checkpoint, or say why it was not written");
  }
  Send();  // a new attachment begins without answers
  report_.error = error == nullptr ? "" : AtMost(error, steering::kErrorBytesMax);
  const std::optional<uint64_t> resume_step = std::exchange(next_resume_step_, std::nullopt);
  if (error == nullptr) {
    report_.path = AtMost(path, steering::kPathBytesMax);
    report_.step = step;
    report_.resume_step = resume_step;
    saved_at_ = Clock::now();
  }
  // A higher ticket is one of an earlier daemon.
  if (IsHeard() && request <= steering::RequestWords(&session_.page()).Get().ticket) {
    report_.answered = std::max(report_.answered, request);
  }
  has_changed_ = true;
  Send();
  return {};
}

Status OperatorLink::ReportResumeStep(uint64_t step) {
  if (Status status = participation_.CheckAttached(); status.code == WEIGHTMESH_INVALID) {
    return status;
  }
  next_resume_step_ = step;
  return {};
}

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

void OperatorLink::ReportStep(uint64_t run_step, uint64_t run_steps, uint64_t local_steps) {
  if (!std::exchange(follows_course_, true)) meter_.Restart();  // rounds of the entry are no steps
  has_changed_ |= std::exchange(report_.run_steps, run_steps) != run_steps;
  has_changed_ |= std::exchange(report_.local_steps, local_steps) != local_steps;
  CountStep(run_step);
}

void OperatorLink::ReportRound(uint64_t run_step) {
  if (!follows_course_) CountStep(run_step);
}

void OperatorLink::CountStep(uint64_t run_step) {
  if (!IsHeard()) return;
  Send();  // a new attachment begins without steps
  meter_.CountStep(run_step);
  if (Clock::now() < effort_due_) return;
  ReportEffort();
  const std::chrono::duration<double> pause(std::min(report_.effort.seconds, kEffortSecondsMax));
  effort_due_ = Clock::now() + std::chrono::duration_cast<Clock::duration>(pause);
}

void OperatorLink::ReportEffort() {
  if (!IsHeard()) return;
  report_.effort = meter_.Take();
  if (model_.global != nullptr) model_.global->Describe(&report_.effort);
  has_changed_ = true;
  Send();
}

void OperatorLink::Send() {
  if (!IsHeard()) return;
  steering::RequestWords words(&session_.page());
  if (words.has_report() && !has_changed_) return;
  if (!words.has_report()) {
    report_.answered = 0;
    report_.effort = {.has_failed = report_.effort.has_failed};
    meter_.Restart();
  }
  words.NoteReport();
  has_changed_ = false;
  const Clock::time_point now = Clock::now();
  report_.age_ms = std::chrono::duration_cast<std::chrono::milliseconds>(now - saved_at_).count();
  const Status status = session_.channel().Send(attach::MessageType::kTrainerReport,
                                                steering::Encode(report_), now + kReportWait);
  // The next round finds out why a daemon has hung up, and may join again at once.
  if (!status.ok() && !session_.link().IsGone()) participation_.LoseDaemon(status.message);
}

}  // namespace weightmesh::client
