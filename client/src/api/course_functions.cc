// The C functions with which the Python package uses the SyncPlanner, the state machine that
// decides when a replica syncs. That schedule is called the *course*. The planner lives in a
// weightmesh_course, an opaque struct that the caller owns, so every rank of a replica can have
// one.
//
//   _init       creates the planner
//   _tell       gives it one *event*, such as a training step, and returns its *plan*
//   _drive      does the same, and runs the syncs that are due, with a callback at each *stage*
//   _record     returns its state (a *record*), for checkpoints and for replicas that join
//   _streaming  returns the outer optimizer's settings
//
// The caller's structs may be of another release, so ReadStruct and ResultStruct copy them by their
// `struct_size`. No exception escapes.
//
// A caller runs _init once, before it enters the run, and then _drive after each training step. For
// each sync *round* that is due, _drive calls back at these stages, in this order:
// 1. PREPARE: the caller makes its weights ready.
// 2. EXCHANGE: this file has just run the round, and the caller describes the outcome in the event.
// 3. FOLLOW: the caller lets its learning-rate schedulers follow the plan's step.
// 4. FINISH: the plan is complete, and this file has taken the outer step of a whole model.
// Two more may come with any event. At RECORD the caller fetches another replica's record, and at
// NOTICE it shows a message to the user.
//
// Terms:
// - The *stop* is the step at which the trainer's loop ends.
// - The *marks* are a few numbers that travel with each round. Every replica keeps the largest
//   values that it has seen, so all come to agree without a leader.
// - With *fragments*, each round carries one part of the model while the training continues.
// - The *handle* is the replica's connection to its daemon.
#include <algorithm>
#include <array>
#include <cstring>
#include <new>
#include <string>
#include <type_traits>
#include <utility>

#include "client/include/weightmesh/course.h"
#include "client/src/api/course_calls.h"
#include "client/src/api/plan_report.h"
#include "client/src/api/refusal.h"
#include "client/src/base/caller_struct.h"
#include "client/src/course/sync_planner.h"
#include "proto/step_record.h"

namespace weightmesh::client {
namespace {

// What a weightmesh_course holds.
struct StoredCourse {
  // Marks a weightmesh_course that weightmesh_course_init has filled.
  static constexpr uint64_t kBegun = 0x6e75676562206d77;

  uint64_t magic = kBegun;
  SyncPlanner course;
  // The options as text, which the daemons compare between replicas.
  std::array<char, kSettingsBytesMax + 1> settings = {};
};
static_assert(std::is_trivially_copyable_v<StoredCourse>);
static_assert(sizeof(StoredCourse) <= sizeof(weightmesh_course));
static_assert(alignof(StoredCourse) <= alignof(weightmesh_course));

// Runs `call`, and keeps its error message for this thread's weightmesh_message(NULL).
template <typename Call>
weightmesh_status WithoutHandle(const Call& call) {
  try {
    Status status = call();
    return status.ok() ? WEIGHTMESH_OK : RefuseWithoutHandle(std::move(status));
  } catch (const std::bad_alloc&) {
    return RefuseWithoutHandle({WEIGHTMESH_RESOURCES, "out of memory"});
  }
}

// Checks that `course` is initialized, and runs call(planner, result). The result is then copied
// into `callers_result`, which error messages call `name`.
template <typename Result, typename Call>
weightmesh_status OnStoredCourse(const weightmesh_course* course, const char* name,
                                 Result* callers_result, const Call& call) {
  return WithoutHandle([&] {
    // The first word of the opaque struct is StoredCourse::magic.
    if (course == nullptr || course->opaque[0] != StoredCourse::kBegun) {
      return Invalid("the course has not begun: call weightmesh_course_init first");
    }
    ResultStruct<Result> result(name, callers_result);
    if (!result.status().ok()) return result.status();
    auto* stored = reinterpret_cast<StoredCourse*>(const_cast<weightmesh_course*>(course));
    return call(std::launder(stored)->course, result.get());
  });
}

// Creates the planner in `course`, and completes `options` for entering the run. options->settings
// then points into `course`.
Status InitCourse(weightmesh_course* course, const weightmesh_course_options* given,
                  weightmesh_options* options) {
  if (course == nullptr || options == nullptr) {
    return Invalid("course or options is null: pass both");
  }
  weightmesh_options completed;
  SyncPlanner begun;
  std::string settings;
  Status status = ReadStruct("options", options, &completed);
  if (status.ok()) status = BeginCourse(given, &completed, &begun, &settings);
  if (!status.ok()) return status;
  if (settings.size() > kSettingsBytesMax) {
    return Invalid("with the course's options, options.settings has " +
                   std::to_string(settings.size()) + " bytes: at most 255; give a hash");
  }
  auto* stored = new (course) StoredCourse{.course = begun};
  settings.copy(stored->settings.data(), kSettingsBytesMax);
  completed.settings = stored->settings.data();
  status = WriteStruct("options", completed, options);
  if (!status.ok()) stored->magic = 0;
  return status;
}

// Copies the caller's event. If that points to a record, the record is copied into `record`, and
// `event` points there instead.
Status ReadEvent(const weightmesh_event* given, weightmesh_event* event,
                 weightmesh_record* record) {
  if (given == nullptr) return Invalid("event is null: pass a weightmesh_event");
  Status status = ReadStruct("event", given, event);
  if (!status.ok() || event->record == nullptr || event->record == record) return status;
  const weightmesh_record* const callers_record = event->record;
  event->record = record;
  return ReadStruct("record", callers_record, record);
}

// Gives the planner one event. `plan` is filled first, so that it is valid even if the event is
// not.
Status SubmitEvent(const weightmesh_event* given, SyncPlanner* course, weightmesh_plan* plan) {
  *plan = course->Plan();
  weightmesh_event event;
  weightmesh_record record;
  Status status = ReadEvent(given, &event, &record);
  return status.ok() ? course->Handle(event, plan) : status;
}

// Runs one weightmesh_course_drive. At each stage it copies the plan and the event out to the
// caller, calls its callback, and reads the event back. No call on the handle is in progress
// meanwhile, so the callback may make its own. Only the rank that talks to the daemon has a handle.
class StageCallbacks final : public CourseDriver::Trainer {
 public:
  StageCallbacks(SyncPlanner* course, weightmesh_plan* plan, weightmesh_drive* drive)
      : planner_(*course), plan_(*plan), drive_(*drive) {}

  Status Drive() {
    plan_ = planner_.Plan();
    weightmesh_event event;
    Status status = ReadEvent(drive_.event, &event, &record_);
    if (status.ok() && event.kind == WEIGHTMESH_EVENT_STEP && drive_.handle != nullptr) {
      const uint64_t stop = event.has_stop != 0 ? event.stop : 0;
      // `run_steps` is the run's length if the stop is only one on the way. A step from kStepEnd on
      // is out of range, and is reported as 0, which means "unknown".
      const uint64_t end = std::max(stop, event.run_steps);
      // Tells the daemon where the loop stands and ends, for operators and for replicas that wait.
      SetPlanOf(drive_.handle, stop, plan_.step + 1, end < MaxRegisters::kStepEnd ? end : 0,
                plan_.local_steps);
    }
    // The driver submits the event, runs the rounds that are due, and calls OnStage for each stage.
    if (status.ok()) status = CourseDriver(&planner_, &plan_, this).Drive(event);
    if (drive_.handle != nullptr) weightmesh_stats(drive_.handle, drive_.totals);
    return status;
  }

  // Passes one stage on to the caller. A fetched record has its own copy, because the interrupted
  // event is repeated afterwards, and may still point to `record_`.
  Status OnStage(weightmesh_stage stage, weightmesh_event* event) override {
    if (stage == WEIGHTMESH_STAGE_EXCHANGE && drive_.handle != nullptr) Exchange();
    // After a failure of the GPU the replica is alone, which the next round reports.
    if (stage == WEIGHTMESH_STAGE_FINISH && drive_.handle != nullptr &&
        FinishSyncOf(drive_.handle, planner_, drive_.weights) == WEIGHTMESH_RESOURCES) {
      return Resources(weightmesh_message(drive_.handle));
    }
    // Each of these temporaries writes to the caller's struct when it is destroyed.
    *ResultStruct("plan", drive_.plan).get() = plan_;
    *ResultStruct("event", drive_.event).get() = *event;
    if (drive_.on_stage(stage, drive_.context) != 0)
      return {WEIGHTMESH_INTERRUPTED, "drive.on_stage ended the call"};
    return ReadEvent(drive_.event, event, stage == WEIGHTMESH_STAGE_RECORD ? &fetched_ : &record_);
  }

 private:
  // Runs one sync through the public C functions. The callback reads the results from `drive_`.
  void Exchange() {
    weightmesh_set_step(drive_.handle, plan_.step, plan_.marks);
    // Without fragments the outer step comes later, at the stage FINISH.
    if (planner_.settings().fragments != 0) {
      const weightmesh_streaming streaming = planner_.Streaming();
      weightmesh_set_streaming(drive_.handle, &streaming);
    }
    // weightmesh_exchange blocks until the peers' weights have arrived. weightmesh_step lets the
    // round go on in the background.
    const auto call = planner_.settings().waits_for_round() ? weightmesh_exchange : weightmesh_step;
    drive_.status = call(drive_.handle, drive_.weights, drive_.round);
    weightmesh_stats(drive_.handle, drive_.totals);
  }

  SyncPlanner& planner_;
  weightmesh_plan& plan_;
  weightmesh_drive& drive_;
  weightmesh_record record_;   // the copy that the current event points to
  weightmesh_record fetched_;  // the one that the caller has fetched at the stage RECORD
};

}  // namespace
}  // namespace weightmesh::client

namespace client = weightmesh::client;

weightmesh_status weightmesh_course_init(weightmesh_course* course,
                                         const weightmesh_course_options* given,
                                         weightmesh_options* options) {
  return client::WithoutHandle([&] { return client::InitCourse(course, given, options); });
}

weightmesh_status weightmesh_course_tell(weightmesh_course* course, const weightmesh_event* event,
                                         weightmesh_plan* plan) {
  return client::OnStoredCourse(course, "plan", plan,
                                [&](client::SyncPlanner& stored, weightmesh_plan* result) {
                                  return client::SubmitEvent(event, &stored, result);
                                });
}

weightmesh_status weightmesh_course_drive(weightmesh_course* course, weightmesh_drive* drive) {
  if (drive == nullptr || drive->struct_size < sizeof *drive || drive->on_stage == nullptr) {
    return client::WithoutHandle(
        [] { return client::Invalid("drive lacks its struct_size or on_stage: set both"); });
  }
  return client::OnStoredCourse(course, "plan", drive->plan,
                                [&](client::SyncPlanner& stored, weightmesh_plan* plan) {
                                  return client::StageCallbacks(&stored, plan, drive).Drive();
                                });
}

weightmesh_status weightmesh_course_record(const weightmesh_course* course,
                                           weightmesh_record* record) {
  return client::OnStoredCourse(course, "record", record,
                                [](const client::SyncPlanner& stored, weightmesh_record* result) {
                                  *result = stored.Record();
                                  return client::Status{};
                                });
}

weightmesh_status weightmesh_course_streaming(const weightmesh_course* course,
                                              weightmesh_streaming* streaming) {
  return client::OnStoredCourse(
      course, "streaming", streaming,
      [](const client::SyncPlanner& stored, weightmesh_streaming* result) {
        *result = stored.Streaming();
        return client::Status{};
      });
}
