// CourseCalls: implements the high-level calls of weightmesh/course.h for a trainer in C or C++.
// With these the library decides by itself when to sync. That schedule is called the *course*. It
// runs on the trainer's thread.
//
// A SyncPlanner makes the decisions. Its CourseDriver calls back at each *stage* where there is
// work to do, such as a sync *round* or a warning. This class does that work through the
// Attachment, which is the replica's connection to its run. Python has its own version of the
// stages.
//
// Terms:
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
// - A *record* is a planner's saved state, from a checkpoint or from another replica.
// - A *blob* is up to 64 KiB that each replica stores with its daemon, for replicas that join
//   later.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>

#include "client/include/weightmesh/course.h"
#include "client/src/course/course_driver.h"
#include "client/src/replica/attachment.h"

namespace weightmesh::client {

// Validates the caller's options, and initializes `course` from them. It also sets the fields of
// `options` that follow, except for options->settings, whose new text it puts into `settings`.
Status BeginCourse(const weightmesh_course_options* given, weightmesh_options* options,
                   SyncPlanner* course, std::string* settings);

// The library's own work at the stage FINISH: the outer step of a run without fragments.
Status FinishSync(const SyncPlanner& planner, const weightmesh_weights* weights,
                  Attachment* attachment);

// The library appends the planner's record to the trainer's blob. This cuts the record off and
// returns it, if there is one, so that `blob` and `bytes` describe only the trainer's own data.
std::optional<weightmesh_record> TakeRecord(const void** blob, size_t* bytes);

// The methods are the functions of weightmesh/course.h that take a handle.
class CourseCalls final : private CourseDriver::Trainer {
 public:
  // `attachment` must outlive this, and be new.
  explicit CourseCalls(Attachment* attachment) : attachment_(attachment) {}

  // Starts or joins the run. Call the other methods only after it has returned OK or ALONE.
  Status Enter(const weightmesh_course_options* given, const weightmesh_options* options,
               const weightmesh_tensor* tensors, const weightmesh_weights* weights,
               weightmesh_joined* joined);
  // Counts a training step, and syncs if that is due. `stop` is the step at which the trainer's
  // loop ends, or 0 if the loop has its own counter.
  Status Step(const weightmesh_weights* weights, uint64_t stop, weightmesh_round* result);
  // Blocks until the replicas have averaged `weights` to within `epsilon`, and may move the step in
  // either direction. `stop` is that of the loop that has just ended, or 0 at any other step.
  // Returns NO_CONSENSUS if too few agree in time, or at once if the others have already had this
  // consensus. With a `timeout_ms` of 0, it goes on for as long as it makes progress.
  Status Consensus(const weightmesh_weights* weights, uint64_t stop, double epsilon,
                   uint64_t timeout_ms, weightmesh_agreement* result);
  // Asks all replicas to stop, as for early stopping. The request spreads with the next rounds.
  void RequestStop();
  // Whether any replica has called RequestStop.
  bool should_stop() const { return has_requested_stop_ || plan_.marks[MaxRegisters::kStop] != 0; }
  // The planner's latest answer, such as the step at which the trainer continues. Enter, Step and
  // Consensus update it in place.
  const weightmesh_plan& plan() const { return plan_; }
  weightmesh_record Record() const { return planner_.Record(); }

 private:
  // Takes part in one consensus, unless the planner says that it lies in the past. If the others
  // have called it at a step before `stop`, `result->is_early` is set, and Consensus calls again.
  Status ConsensusOnce(const weightmesh_weights* weights, uint64_t stop, double epsilon,
                       uint64_t timeout_ms, weightmesh_agreement* result);
  // The driver's callback during Drive: does the work of `stage`, and enters the outcome in
  // `event`. An error ends Drive. So a round's error, unless it is INVALID, waits in round_status_
  // until the last stage, when the planner has seen that round.
  Status OnStage(weightmesh_stage stage, weightmesh_event* event) override;
  // Lets the CourseDriver handle `event`. The results of the rounds that it runs are added to
  // `sum`.
  Status Drive(const weightmesh_event& event, const weightmesh_weights* weights,
               weightmesh_round* sum);
  // Runs one round, and describes it in `event`.
  Status Exchange(weightmesh_event* event);
  // Tells the attachment the step, the shared words (`marks`) and the outer optimizer's settings
  // for the next round or consensus.
  Status PrepareSync();
  // Completes `event` with rejoin_record_, and with what the attachment knows after a call.
  void FillEvent(const Status& status, weightmesh_event* event);
  // These two get another replica's record, and offer this replica's to the others.
  std::optional<weightmesh_record> FetchRecord();
  void ShareRecord();
  void Warn(const char* text);

  Attachment* const attachment_;
  SyncPlanner planner_;
  weightmesh_plan plan_ = {};
  // These belong to the call that is under way.
  const weightmesh_weights* weights_ = nullptr;
  weightmesh_round* rounds_total_ = nullptr;  // Drive's `sum`
  Status round_status_;
  std::optional<weightmesh_record> rejoin_record_;   // it came with other replicas' weights
  std::optional<weightmesh_record> fetched_record_;  // the planner has asked for it

  Clock::time_point training_began_;  // when the last sync ended
  Clock::time_point record_due_at_;   // when the record in the blob is renewed next
  bool has_requested_stop_ = false;
  std::string pending_warnings_;  // warnings for the result of the next step
  std::string warning_;           // keeps the text of the last result alive
};

}  // namespace weightmesh::client
