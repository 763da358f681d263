// Implements weightmesh_course_enter, _step and _consensus (course_calls.h), with which a C or C++
// trainer lets the library plan its syncs.
//
// Each call describes what has happened as a weightmesh_event for the SyncPlanner, and runs the
// rounds that the planner asks for. The planner's record is appended to this replica's blob, from
// which joiners learn the run's state.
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

// The end of a blob. A later release may have a longer record, so it is read from behind.
struct RecordTrailer {
  uint64_t record_bytes = sizeof(weightmesh_record);
  uint64_t magic = 0x657372756f636d77;
};

weightmesh_event EventOf(weightmesh_event_kind kind, uint64_t stop = 0) {
  weightmesh_event event = {};
  event.kind = kind;
  event.has_stop = stop != 0;
  event.stop = stop;
  return event;
}

// Whether the replica has taken part in rounds, even if they brought nothing.
bool IsInMesh(const Status& status) {
  return status.ok() || status.code == WEIGHTMESH_INTERRUPTED ||
         status.code == WEIGHTMESH_NO_CONSENSUS;
}

void AddRound(const weightmesh_round& round, weightmesh_round* sum) {
  const weightmesh_round before = std::exchange(*sum, round);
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

std::optional<weightmesh_record> TakeRecord(const void** blob, size_t* bytes) {
  RecordTrailer trailer;
  if (*bytes < sizeof trailer) return std::nullopt;
  const char* const first = static_cast<const char*>(*blob);
  const size_t before = *bytes - sizeof trailer;
  std::memcpy(&trailer, first + before, sizeof trailer);
  if (trailer.magic != RecordTrailer().magic || trailer.record_bytes > before) return std::nullopt;
  *bytes = before - trailer.record_bytes;
  if (*bytes == 0) *blob = nullptr;
  weightmesh_record record = {};
  std::memcpy(&record, first + *bytes, std::min<size_t>(trailer.record_bytes, sizeof record));
  if (record.step >= MaxRegisters::kStepEnd) return std::nullopt;
  return record;
}

Status CourseCalls::Enter(const weightmesh_course_options* given, const weightmesh_options* options,
                          const weightmesh_tensor* tensors, const weightmesh_weights* weights,
                          weightmesh_joined* joined) {
  if (options == nullptr) return Invalid("options is null: pass a weightmesh_options");
  weightmesh_options completed;
  std::string settings;
  Status status = ReadStruct("options", options, &completed);
  if (status.ok()) status = BeginCourse(given, &completed, &planner_, &settings);
  if (!status.ok()) return status;
  if (planner_.settings().local_steps != 0 && completed.fragments == 0) {
    return Invalid(
        "course.local_steps is set and options.fragments is 0: the library has an outer step only "
        "for fragments, so give 10, or WEIGHTMESH_LOCAL_STEPS_AUTO");
  }
  completed.settings = settings.c_str();
  plan_ = planner_.Plan();
  status = attachment_->Enter(Entry::kEither, &completed, tensors, weights, joined);
  if (!status.ok() && status.code != WEIGHTMESH_ALONE) return status;
  if (const uint32_t wanted = attachment_->replicas_min(); !status.ok() && wanted > 1) {
    pending_ = "the run needs " + std::to_string(wanted) + " replicas, but " + status.message +
               ". Set options.requires_daemon to make this an error";
  }

  weightmesh_event event = EventOf(WEIGHTMESH_EVENT_AFTER_ENTRY);
  event.rejoined = joined->round != 0;
  event.has_founded = joined->start_id != 0;
  event.rounds_before = joined->rounds_before;
  record_ = TakeRecord(&joined->blob, &joined->blob_bytes);
  if (event.rejoined != 0) {  // the blob of a join is from before the wait for the first round
    if (const auto newer = FetchRecord(); newer.has_value()) record_ = newer;
  } else if (event.has_founded == 0) {  // the replica keeps its weights, and so its marks
    (void)Prepare();
  }
  Describe(status, &event);
  weightmesh_round rounds = {};
  if (Status driven = Drive(event, weights, &rounds); !driven.ok()) status = driven;
  attachment_->set_entry_step(plan_.step);
  return status.code == WEIGHTMESH_DRAINED ? Alone(status.message) : status;
}

Status CourseCalls::Step(const weightmesh_weights* weights, uint64_t stop,
                         weightmesh_round* result) {
  const SyncPlanner before = planner_;
  (void)attachment_->SetPlan(stop, plan_.step + 1, stop < MaxRegisters::kStepEnd ? stop : 0,
                             plan_.local_steps);
  Status status = Drive(EventOf(WEIGHTMESH_EVENT_STEP, stop), weights, result);
  if (status.ok() && plan_.steps_taken != 0) status = attachment_->Serve(weights);  // no round
  if (status.code == WEIGHTMESH_INVALID) {  // such a call does nothing
    planner_ = before;
    plan_ = planner_.Plan();
    return status;
  }
  plan_.skipped =
      result->rejoined != 0 ? 0 : plan_.step - std::min(plan_.step, before.Plan().step + 1);
  if (Clock::now() >= share_at_) ShareRecord();
  warning_ = std::exchange(pending_, "");
  result->warning = warning_.empty() ? nullptr : warning_.c_str();
  return status;
}

Status CourseCalls::Drive(const weightmesh_event& event, const weightmesh_weights* weights,
                          weightmesh_round* sum) {
  weights_ = weights;
  sum_ = sum;
  round_status_ = {};
  Status status = CourseDriver(&planner_, &plan_, this).Drive(event);
  weights_ = nullptr;
  if (asks_to_stop_) RequestStop();  // a join replaces the marks
  return status;
}

void CourseCalls::RequestStop() {
  asks_to_stop_ = true;
  plan_.marks[MaxRegisters::kStop] = 1;
  MaxRegisters stop;
  stop[MaxRegisters::kStop] = 1;
  planner_.RaiseRegisters(stop.values());
}

Status CourseCalls::OnStage(weightmesh_stage stage, weightmesh_event* event) {
  switch (stage) {
    case WEIGHTMESH_STAGE_PREPARE: {
      Status status =
          planner_.settings().local_steps != 0 ? attachment_->AwaitTraining(weights_) : Status{};
      event->train_seconds = SecondsSince(training_began_);
      return status;
    }
    case WEIGHTMESH_STAGE_EXCHANGE:
      return Exchange(event);
    case WEIGHTMESH_STAGE_FINISH:
      if (Clock::now() >= share_at_) ShareRecord();
      training_began_ = Clock::now();
      return round_status_;
    case WEIGHTMESH_STAGE_RECORD:
      fetched_ = FetchRecord();
      event->record = fetched_.has_value() ? &*fetched_ : nullptr;
      break;
    case WEIGHTMESH_STAGE_NOTICE:
      Warn(plan_.notice);
      break;
    case WEIGHTMESH_STAGE_FOLLOW:
      break;
  }
  return {};
}

Status CourseCalls::Exchange(weightmesh_event* event) {
  if (Status status = Prepare(); !status.ok()) return status;
  weightmesh_round round = {};
  round_status_ = planner_.settings().waits_for_round() ? attachment_->Exchange(weights_, &round)
                                                        : attachment_->Step(weights_, &round);
  if (round_status_.code == WEIGHTMESH_INVALID) return round_status_;
  Warn(round.warning);
  record_ = TakeRecord(&round.blob, &round.blob_bytes);
  event->rejoined = round.rejoined;
  event->round = round.round;
  Describe(round_status_, event);
  event->has_arrived = round.pulls[WEIGHTMESH_ARRIVED] != 0;
  event->transfer_seconds = round.transfer_seconds;
  if (round.rejoined != 0) share_at_ = {};
  AddRound(round, sum_);
  return {};
}

Status CourseCalls::Consensus(const weightmesh_weights* weights, uint64_t stop, double epsilon,
                              uint64_t timeout_ms, weightmesh_agreement* result) {
  const WaitLimit limit(Clock::now(),
                        std::chrono::milliseconds(std::min<uint64_t>(timeout_ms, UINT32_MAX)),
                        /*is_hard=*/true);
  Status status = ConsensusOnce(weights, stop, epsilon, timeout_ms, result);
  while (status.ok() && result->is_early != 0 && (timeout_ms == 0 || !limit.IsOver())) {
    status =
        ConsensusOnce(weights, stop, epsilon, timeout_ms == 0 ? 0 : limit.Left().count(), result);
  }
  result->step = plan_.step;
  return status;
}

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
  if (status.ok()) status = Prepare();
  if (!status.ok()) return status;
  ShareRecord();
  status = client::Consensus(attachment_).Run(weights, epsilon, timeout_ms, result);
  if (status.code == WEIGHTMESH_INVALID) return status;
  weightmesh_event event = EventOf(WEIGHTMESH_EVENT_AFTER_CONSENSUS);
  event.rejoined = result->joined;
  event.round = result->last_round;
  event.agreed_step = result->step;
  event.has_agreed = status.ok();
  record_ = result->joined != 0 ? FetchRecord() : std::nullopt;
  Describe(status, &event);
  share_at_ = {};
  const Status driven = Drive(event, nullptr, nullptr);
  return driven.ok() ? status : driven;
}

Status CourseCalls::Prepare() {
  Status status = attachment_->SetStep(plan_.step, plan_.marks);
  if (!status.ok() || planner_.settings().fragments == 0) return status;
  const weightmesh_streaming streaming = planner_.Streaming();
  return attachment_->SetStreaming(&streaming);
}

void CourseCalls::Describe(const Status& status, weightmesh_event* event) {
  weightmesh_totals totals;
  (void)attachment_->Stats(&totals);  // a replica that is alone gets them, too
  event->in_mesh = IsInMesh(status);
  event->step = totals.step;
  event->heard_step = event->round != 0 ? totals.heard_step : 0;
  std::ranges::copy(totals.marks, event->marks);
  event->replicas = totals.replicas;
  event->last_round = totals.last_round;
  event->local_steps = totals.local_steps;
  event->is_from_scratch = totals.is_from_scratch;
  event->regime = totals.regime;
  event->record = record_.has_value() ? &*record_ : nullptr;
}

std::optional<weightmesh_record> CourseCalls::FetchRecord() {
  const void* blob = nullptr;
  size_t bytes = 0;
  (void)attachment_->FetchBlob(&blob, &bytes);  // the next round reports a daemon that is lost
  return TakeRecord(&blob, &bytes);
}

void CourseCalls::ShareRecord() {
  const weightmesh_record record = planner_.Record();
  const RecordTrailer trailer;
  std::string tail(sizeof record + sizeof trailer, '\0');
  std::memcpy(tail.data(), &record, sizeof record);
  std::memcpy(tail.data() + sizeof record, &trailer, sizeof trailer);
  (void)attachment_->SetBlobTail(std::move(tail));
  share_at_ = Clock::now() + kRecordPause;
}

void CourseCalls::Warn(const char* text) {
  if (text != nullptr && *text != '\0') pending_.append(pending_.empty() ? "" : "\n").append(text);
}

}  // namespace weightmesh::client
