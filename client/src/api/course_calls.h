// CourseCalls: implements the high-level calls of weightmesh/course.h for a trainer in C or C++.
// With these the library decides by itself when to sync; that plan is called the *course*.
//
// A CourseDriver makes those decisions, and calls back at each *stage* where there is work to do,
// such as a round or a warning. This class does that work through the Attachment, which is the
// replica's connection to its run. Python has its own stages. It runs on the trainer's thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>

#include "client/include/weightmesh/course.h"
#include "client/src/course/course_driver.h"
#include "client/src/replica/attachment.h"

namespace weightmesh::client {

// Reads the caller's structs, and begins `course`. Completes `options`, but for options->settings,
// whose text it puts into `settings`.
Status BeginCourse(const weightmesh_course_options* given, weightmesh_options* options,
                   SyncPlanner* course, std::string* settings);

// A blob is the small state that a joiner gets from another replica. This cuts the planner's record
// off its end, if it has one, and leaves the trainer's own bytes.
std::optional<weightmesh_record> TakeRecord(const void** blob, size_t* bytes);

// The methods are the functions of weightmesh/course.h that take a handle.
class CourseCalls final : private CourseDriver::Trainer {
 public:
  // `attachment` must outlive this, and be new.
  explicit CourseCalls(Attachment* attachment) : attachment_(attachment) {}

  // Call the others only after OK or ALONE.
  Status Enter(const weightmesh_course_options* given, const weightmesh_options* options,
               const weightmesh_tensor* tensors, const weightmesh_weights* weights,
               weightmesh_joined* joined);
  // `stop` is the step at which the trainer's loop ends, or 0.
  Status Step(const weightmesh_weights* weights, uint64_t stop, weightmesh_round* result);
  Status Consensus(const weightmesh_weights* weights, uint64_t stop, double epsilon,
                   uint64_t timeout_ms, weightmesh_agreement* result);
  void RequestStop();
  // Whether any replica has called that.
  bool should_stop() const { return asks_to_stop_ || plan_.marks[MaxRegisters::kStop] != 0; }
  const weightmesh_plan& plan() const { return plan_; }
  weightmesh_record Record() const { return planner_.Record(); }

 private:
  Status ConsensusOnce(const weightmesh_weights* weights, uint64_t stop, double epsilon,
                       uint64_t timeout_ms, weightmesh_agreement* result);
  Status OnStage(weightmesh_stage stage, weightmesh_event* event) override;
  // Lets the CourseDriver handle `event`. The results of the rounds that it runs are added to
  // `sum`.
  Status Drive(const weightmesh_event& event, const weightmesh_weights* weights,
               weightmesh_round* sum);
  Status Exchange(weightmesh_event* event);
  // Gives the attachment the step, the marks and the outer step of the next call.
  Status Prepare();
  // Completes `event` by record_, and by what the attachment knows after a call.
  void Describe(const Status& status, weightmesh_event* event);
  std::optional<weightmesh_record> FetchRecord();
  void ShareRecord();
  void Warn(const char* text);

  Attachment* const attachment_;
  SyncPlanner planner_;
  weightmesh_plan plan_ = {};
  // Of the call that runs.
  const weightmesh_weights* weights_ = nullptr;
  weightmesh_round* sum_ = nullptr;
  Status round_status_;
  std::optional<weightmesh_record> record_;   // that came with the weights of the others
  std::optional<weightmesh_record> fetched_;  // at WEIGHTMESH_STAGE_RECORD
  Clock::time_point training_began_;
  Clock::time_point share_at_;
  bool asks_to_stop_ = false;
  std::string pending_;  // warnings for the result of the next step
  std::string warning_;  // of the last result
};

}  // namespace weightmesh::client
