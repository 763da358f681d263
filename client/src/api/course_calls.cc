// Implements weightmesh_course_enter, _step and _consensus. With these calls, a trainer in C or C++
// lets the library decide when to sync. That schedule is called the *course*.
//
// Every call works in the same way:
// 1. It describes what has happened as an *event*, such as "a training step was taken".
// 2. Drive passes that to the SyncPlanner, a pure state machine, whose answer is the *plan*.
// 3. If the plan says that a sync is due, the CourseDriver calls OnStage for each stage of it.
// 4. OnStage does the work through the Attachment, which is the replica's connection to its run,
//    and reports the outcome as the next event.
//
// Terms:
// - A *round* is one sync, in which each replica exchanges weights with a few peers.
// - A *consensus* is an exact average of all replicas' weights, as from an all-reduce.
// - The *stop* is the step at which the trainer's loop ends, if the trainer says so.
// - A replica *rejoins* when the run's weights replace its own, as after a pause. It is *alone*
//   while it has no daemon, and then trains on by itself.
// - A *record* is the planner's saved state. A replica that joins needs another one's, so the
//   library appends it to the *blob*: up to 64 KiB of the trainer's own data, which any replica can
//   fetch.
// - The *marks* (MaxRegisters) are a few numbers that travel with each round. Each replica keeps
//   the largest values that it has seen, so a request in one reaches all replicas.
//
// Enter comes first, then Step after each training step, and Consensus before a save or at the end.
#include "client/src/api/course_calls.h"

#include <algorithm>
#include <chrono>
#include <cstring>
#include <utility>

#include "client/src/base/caller_struct.h"
#include "client/src/consensus/consensus.h"

namespace weightmesh::client {
namespace {

// The record in the blob is renewed at most this often. A join takes longer anyway, and each
// renewal costs a message to the daemon.
constexpr std::chrono::milliseconds kRecordPause{500};

// A blob is the trainer's bytes, then the record, and then this trailer. A later release may have a
// longer record, so the trailer gives its size.
struct RecordTrailer {
  uint64_t record_bytes = sizeof(weightmesh_record);
  uint64_t magic = 0x657372756f636d77;  // "wmcourse", which shows that there is a record
};

// A `stop` of 0 means that the trainer has given none.
weightmesh_event EventOf(weightmesh_event_kind kind, uint64_t stop = 0) {
  weightmesh_event event = {};
  event.kind = kind;
  event.has_stop = stop != 0;
  event.stop = stop;
  return event;
}

// Whether the replica is still connected after a call with this status. A wait that was
// interrupted, or a consensus that has failed, does not end the connection.
bool IsConnected(const Status& status) {
  return status.ok() || status.code == WEIGHTMESH_INTERRUPTED ||
         status.code == WEIGHTMESH_NO_CONSENSUS;
}

// Adds one round's result to `sum`, because one training step may run several rounds. Counts and
// times add up, and a rejoin is kept. The other fields are those of the last round.
void AddRound(const weightmesh_round& round, weightmesh_round* sum) {
  const weightmesh_round before = *sum;
  *sum = round;
  if (round.round == 0) sum->round = before.round;
  sum->segments += before.segments;
  sum->published |= before.published;
  for (size_t k = 0; k < WEIGHTMESH_OUTCOMES_MAX; ++k) sum->pulls[k] += before.pulls[k];
  sum->difference_squared += before.difference_squared;
  sum->wait_seconds += before.wait_seconds;
  sum->transfer_seconds += before.transfer_seconds;
  sum->healed |= before.healed;
  if (round.rejoined != 0) return;
  sum->rejoined = before.rejoined;
  sum->blob = before.blob;
  sum->blob_bytes = before.blob_bytes;
}

}  // namespace

// Validates the caller's options, and creates the planner, from a checkpoint's record if there is
// one.
Status BeginCourse(const weightmesh_course_options* given, weightmesh_options* options,
                   SyncPlanner* course, std::string* settings) {
  if (given == nullptr) return Invalid("course is null: pass a weightmesh_course_options");
  weightmesh_course_options known;
  weightmesh_record record;
  CourseSettings checked;
  Status status = ReadStruct("course", given, &known);
  if (status.ok() && known.record != nullptr) status = ReadStruct("record", known.record, &record);
  if (status.ok()) status = MakeCourseSettings(known, options, &checked, settings);
  if (!status.ok()) return status;
  *course = SyncPlanner(checked, options->start_step, known.record != nullptr ? &record : nullptr);
  return {};
}

Status FinishSync(const SyncPlanner& planner, const weightmesh_weights* weights,
                  Attachment* attachment) {
  if (planner.settings().local_steps == 0) return {};
  const weightmesh_plan plan = planner.Plan();
  return attachment->FinishSync(
      weights, plan.has_outer_step != 0 ? std::optional(planner.Streaming()) : std::nullopt,
      plan.step);
}

// Cuts the record off the end of a blob and returns it, if there is one. `blob` and `bytes` then
// describe only the trainer's own data.
std::optional<weightmesh_record> TakeRecord(const void** blob, size_t* bytes) {
  RecordTrailer trailer;
  if (*bytes < sizeof trailer) return std::nullopt;
  const char* const first = static_cast<const char*>(*blob);
  const size_t trailer_offset = *bytes - sizeof trailer;
  std::memcpy(&trailer, first + trailer_offset, sizeof trailer);
  const bool has_record =
      trailer.magic == RecordTrailer().magic && trailer.record_bytes <= trailer_offset;
  if (!has_record) return std::nullopt;
  *bytes = trailer_offset - trailer.record_bytes;
  if (*bytes == 0) *blob = nullptr;
  // A record of another release may be shorter or longer. Missing fields stay 0.
  weightmesh_record record = {};
  std::memcpy(&record, first + *bytes, std::min<size_t>(trailer.record_bytes, sizeof record));
  // No run has a step that high, so the record is damaged.
  if (record.step >= MaxRegisters::kStepEnd) return std::nullopt;
  return record;
}

// Starts or joins the run, and tells the planner which of three things has happened:
// - The replica has started the run together with others (`has_founded`).
// - It has joined, and the run's weights have replaced its own (`rejoined`).
// - Neither: it keeps its own weights, because they are the most trained or there is no daemon.
Status CourseCalls::Enter(const weightmesh_course_options* given, const weightmesh_options* options,
                          const weightmesh_tensor* tensors, const weightmesh_weights* weights,
                          weightmesh_joined* joined) {
  if (options == nullptr) return Invalid("options is null: pass a weightmesh_options");
  // ReadStruct copies a caller's struct by its `struct_size`, which may be that of another release.
  weightmesh_options completed;
  std::string settings;
  Status status = ReadStruct("options", options, &completed);
  if (status.ok()) status = BeginCourse(given, &completed, &planner_, &settings);
  if (!status.ok()) return status;
  completed.settings = settings.c_str();
  plan_ = planner_.Plan();
  status = attachment_->Enter(Entry::kEither, &completed, tensors, weights, joined);
  if (!status.ok() && status.code != WEIGHTMESH_ALONE) return status;
  // Without a daemon the replica trains alone. If the run needs several, the first Step warns of
  // that.
  if (const uint32_t wanted = attachment_->replicas_min(); !status.ok() && wanted > 1) {
    pending_warnings_ = "the run needs " + std::to_string(wanted) + " replicas, but " +
                        status.message + ". Set options.requires_daemon to make this an error";
  }

  weightmesh_event event = EventOf(WEIGHTMESH_EVENT_AFTER_ENTRY);
  // Only a joiner has a first round, and only the replicas that start a run get a start id.
  event.rejoined = joined->round != 0;
  event.has_founded = joined->start_id != 0;
  event.rounds_before = joined->rounds_before;
  rejoin_record_ = TakeRecord(&joined->blob, &joined->blob_bytes);
  if (event.rejoined != 0) {
    // The blob was fetched before the wait for the first round, so its record may be outdated.
    if (const auto newer = FetchRecord(); newer.has_value()) rejoin_record_ = newer;
  } else if (event.has_founded == 0) {
    // No other replica has supplied a step or marks. FillEvent reads both from the attachment, so
    // the attachment gets the planner's own first.
    (void)PrepareSync();
  }
  FillEvent(status, &event);
  weightmesh_round rounds = {};
  if (Status driven = Drive(event, weights, &rounds); !driven.ok()) status = driven;
  // With "auto" the library computes outer steps already during the first training step.
  if (planner_.settings().is_auto()) (void)PrepareSync();
  // The seed for the replica's data depends on the step at which it has entered.
  attachment_->set_entry_step(plan_.step);
  // A daemon that is shutting down (DRAINED) leaves the replica alone, like one that is absent.
  return status.code == WEIGHTMESH_DRAINED ? Alone(status.message) : status;
}

// Counts one training step, and runs the rounds that are due. `result` gets their sum, and all
// warnings that have been queued. A call with wrong arguments (INVALID) must change nothing, so the
// planner is restored in that case.
Status CourseCalls::Step(const weightmesh_weights* weights, uint64_t stop,
                         weightmesh_round* result) {
  const SyncPlanner before = planner_;
  // SetPlan tells the daemon where the loop stands, for operators and for replicas that wait. It
  // takes 0 for an unknown length of the run, and a stop beyond all valid steps is no length.
  const uint64_t run_steps = stop < MaxRegisters::kStepEnd ? stop : 0;
  (void)attachment_->SetPlan(stop, plan_.step + 1, run_steps, plan_.local_steps);
  Status status = Drive(EventOf(WEIGHTMESH_EVENT_STEP, stop), weights, result);
  // A joiner may be waiting for this replica's weights and optimizer state. A round would have sent
  // them, and otherwise Serve does it. `steps_taken` counts the steps since the last round.
  const bool is_between_rounds = plan_.steps_taken != 0;
  if (status.ok() && is_between_rounds) status = attachment_->Serve(weights);
  if (status.code == WEIGHTMESH_INVALID) {
    planner_ = before;
    plan_ = planner_.Plan();
    return status;
  }
  // A slow replica skips steps to keep up. The jump at a rejoin does not count as skipping.
  const uint64_t unskipped_step = before.Plan().step + 1;
  const bool has_skipped = result->rejoined == 0 && plan_.step > unskipped_step;
  plan_.skipped = has_skipped ? plan_.step - unskipped_step : 0;
  if (Clock::now() >= record_due_at_) ShareRecord();
  warning_ = std::exchange(pending_warnings_, "");
  result->warning = warning_.empty() ? nullptr : warning_.c_str();
  return status;
}

// Gives the planner one event, and runs all that follows from it. The rounds' results go into
// `sum`.
Status CourseCalls::Drive(const weightmesh_event& event, const weightmesh_weights* weights,
                          weightmesh_round* sum) {
  weights_ = weights;
  rounds_total_ = sum;
  round_status_ = {};
  Status status = CourseDriver(&planner_, &plan_, this).Drive(event);
  weights_ = nullptr;
  // A rejoin replaces the marks, so the request is set again.
  if (has_requested_stop_) RequestStop();
  return status;
}

// Sets the mark that asks all replicas to stop. It spreads with the next rounds.
void CourseCalls::RequestStop() {
  has_requested_stop_ = true;
  plan_.marks[MaxRegisters::kStop] = 1;
  MaxRegisters stop;
  stop[MaxRegisters::kStop] = 1;
  planner_.RaiseRegisters(stop.values());
}

// The driver's callback. A round has the stages PREPARE, EXCHANGE, FOLLOW and FINISH. RECORD and
// NOTICE come when the planner needs another replica's record, or has a message for the user.
Status CourseCalls::OnStage(weightmesh_stage stage, weightmesh_event* event) {
  switch (stage) {
    case WEIGHTMESH_STAGE_PREPARE: {
      // A GPU runs asynchronously, so the time of the local steps is known only when it is done.
      Status status =
          planner_.settings().local_steps != 0 ? attachment_->AwaitTraining(weights_) : Status{};
      event->train_seconds = SecondsSince(training_began_);
      return status;
    }
    case WEIGHTMESH_STAGE_EXCHANGE:
      return Exchange(event);
    case WEIGHTMESH_STAGE_FINISH:
      if (Status status = FinishSync(planner_, weights_, attachment_); !status.ok()) return status;
      if (Clock::now() >= record_due_at_) ShareRecord();
      training_began_ = Clock::now();
      return round_status_;  // reported only now, so that the planner has seen a failed round, too
    case WEIGHTMESH_STAGE_RECORD:
      fetched_record_ = FetchRecord();
      event->record = fetched_record_.has_value() ? &*fetched_record_ : nullptr;
      break;
    case WEIGHTMESH_STAGE_NOTICE:
      Warn(plan_.notice);
      break;
    case WEIGHTMESH_STAGE_FOLLOW:  // only Python has schedulers to advance
      break;
  }
  return {};
}

// Runs one round, and describes its outcome in `event`. The round either blocks until the peers'
// weights have arrived, or goes on in the background.
Status CourseCalls::Exchange(weightmesh_event* event) {
  // The error INVALID ends the call at once. Any other is kept in `round_status_` until FINISH.
  if (Status status = PrepareSync(); !status.ok()) return status;
  weightmesh_round round = {};
  round_status_ = planner_.settings().waits_for_round() ? attachment_->Exchange(weights_, &round)
                                                        : attachment_->Step(weights_, &round);
  if (round_status_.code == WEIGHTMESH_INVALID) return round_status_;
  Warn(round.warning);
  rejoin_record_ = TakeRecord(&round.blob, &round.blob_bytes);
  event->rejoined = round.rejoined;
  event->round = round.round;
  FillEvent(round_status_, event);
  event->has_arrived = round.pulls[WEIGHTMESH_ARRIVED] != 0;
  event->transfer_seconds = round.transfer_seconds;
  if (round.rejoined != 0) record_due_at_ = {};  // the record has changed, so it is shared at once
  AddRound(round, rounds_total_);
  return {};
}

// Runs a consensus. The others may be waiting in one that they have called at an earlier step
// (`is_early`). This replica completes that one, and then calls again, so that it also meets them
// at its own stop. A `timeout_ms` of 0 sets no limit for those repetitions.
Status CourseCalls::Consensus(const weightmesh_weights* weights, uint64_t stop, double epsilon,
                              uint64_t timeout_ms, weightmesh_agreement* result) {
  const WaitLimit limit(Clock::now(),
                        std::chrono::milliseconds(std::min<uint64_t>(timeout_ms, UINT32_MAX)),
                        /*is_hard=*/true);
  Status status = ConsensusOnce(weights, stop, epsilon, timeout_ms, result);
  while (status.ok() && result->is_early != 0) {
    if (timeout_ms != 0 && limit.IsOver()) break;
    const uint64_t left_ms = timeout_ms == 0 ? 0 : limit.Left().count();
    status = ConsensusOnce(weights, stop, epsilon, left_ms, result);
  }
  result->step = plan_.step;
  return status;
}

// Runs one consensus, and reports its outcome to the planner. The planner first gives its advice,
// because waiting would be pointless in three cases:
// - ALREADY_EQUAL: the replicas have had equal weights since the stop.
// - MISSED: the run is already past the stop.
// - LOOP_LAGS: the loop gives no stop, and the run has already had the consensus that it means.
Status CourseCalls::ConsensusOnce(const weightmesh_weights* weights, uint64_t stop, double epsilon,
                                  uint64_t timeout_ms, weightmesh_agreement* result) {
  Status status = Drive(EventOf(WEIGHTMESH_EVENT_BEFORE_CONSENSUS, stop), nullptr, nullptr);
  if (plan_.advice == WEIGHTMESH_ALREADY_EQUAL) return status;
  if (plan_.advice == WEIGHTMESH_MISSED) {
    return {WEIGHTMESH_NO_CONSENSUS, "the other replicas have had the consensus of step " +
                                         std::to_string(stop) + " already: train on"};
  }
  if (plan_.advice == WEIGHTMESH_LOOP_LAGS)
    return {WEIGHTMESH_NO_CONSENSUS,
            "the other replicas have had this consensus already: train on"};
  if (status.ok()) status = PrepareSync();
  if (!status.ok()) return status;
  ShareRecord();  // a replica that is behind learns from the record where this one waits
  status = client::Consensus(attachment_).Run(weights, epsilon, timeout_ms, result);
  if (status.code == WEIGHTMESH_INVALID) return status;
  weightmesh_event event = EventOf(WEIGHTMESH_EVENT_AFTER_CONSENSUS);
  event.rejoined = result->joined;
  event.round = result->last_round;
  event.agreed_step = result->step;
  event.has_agreed = status.ok();
  rejoin_record_ = result->joined != 0 ? FetchRecord() : std::nullopt;
  FillEvent(status, &event);
  // The stage FINISH then shares the record, which says that the consensus is over.
  record_due_at_ = {};
  const Status driven = Drive(event, weights, nullptr);
  return driven.ok() ? status : driven;
}

// Tells the attachment the step, the marks and the outer optimizer's settings for the next sync.
Status CourseCalls::PrepareSync() {
  Status status = attachment_->SetStep(plan_.step, plan_.marks);
  if (!status.ok() || planner_.settings().fragments == 0) return status;
  const weightmesh_streaming streaming = planner_.Streaming();
  return attachment_->SetStreaming(&streaming);
}

// Fills `event` with what the attachment knows after a sync that has ended with `status`. The
// caller first sets `event->round`, which is 0 if no round was averaged in. It also sets
// `rejoin_record_` to the record that has come with other replicas' weights, if any.
void CourseCalls::FillEvent(const Status& status, weightmesh_event* event) {
  weightmesh_totals totals;
  (void)attachment_->Stats(&totals);  // a replica that is alone gets them, too
  event->in_mesh = IsConnected(status);
  event->step = totals.step;
  event->heard_step = event->round != 0 ? totals.heard_step : 0;  // of the peers' weights
  std::ranges::copy(totals.marks, event->marks);
  event->replicas = totals.replicas;
  event->last_round = totals.last_round;
  event->local_steps = totals.local_steps;
  event->is_from_scratch = totals.is_from_scratch;
  event->regime = totals.regime;
  event->record = rejoin_record_.has_value() ? &*rejoin_record_ : nullptr;
}

// Gets the record from another replica's blob.
std::optional<weightmesh_record> CourseCalls::FetchRecord() {
  const void* blob = nullptr;
  size_t bytes = 0;
  (void)attachment_->FetchBlob(&blob, &bytes);  // the next round reports a daemon that is lost
  return TakeRecord(&blob, &bytes);
}

// Stores this replica's record at the end of its blob.
void CourseCalls::ShareRecord() {
  const weightmesh_record record = planner_.Record();
  const RecordTrailer trailer;
  std::string tail(sizeof record + sizeof trailer, '\0');
  std::memcpy(tail.data(), &record, sizeof record);
  std::memcpy(tail.data() + sizeof record, &trailer, sizeof trailer);
  (void)attachment_->SetBlobTail(std::move(tail));
  record_due_at_ = Clock::now() + kRecordPause;
}

// Queues a warning for the result of the next Step.
void CourseCalls::Warn(const char* text) {
  if (text == nullptr || *text == '\0') return;
  pending_warnings_.append(pending_warnings_.empty() ? "" : "\n").append(text);
}

}  // namespace weightmesh::client
