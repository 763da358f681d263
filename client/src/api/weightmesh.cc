// The functions that take a handle: each calls a method of Attachment or of CourseCalls. No
// exception leaves them.
#include "client/include/weightmesh/weightmesh.h"

#include <cstdint>
#include <exception>
#include <limits>
#include <new>
#include <string>
#include <type_traits>
#include <utility>

#include "client/include/weightmesh/course.h"
#include "client/include/weightmesh/resume.h"
#include "client/include/weightmesh/saving.h"
#include "client/include/weightmesh/steering.h"
#include "client/src/api/handle_table.h"
#include "client/src/api/plan_report.h"
#include "client/src/api/refusal.h"
#include "client/src/base/caller_struct.h"
#include "client/src/base/status.h"
#include "client/src/consensus/consensus.h"
#include "client/src/replica/attachment.h"
#include "proto/outcome.h"

namespace client = weightmesh::client;

static_assert(WEIGHTMESH_BLOB_BYTES_MAX == weightmesh::attach::kBlobBytesMax);
static_assert(WEIGHTMESH_OUTCOME_COUNT == weightmesh::kOutcomeCount);
static_assert(WEIGHTMESH_OUTCOME_COUNT <= WEIGHTMESH_OUTCOMES_MAX);
static_assert(WEIGHTMESH_STATISTIC == static_cast<int>(weightmesh::attach::TensorKind::kStatistic));
// Trainers pass arrays of weightmesh_tensor, so its size can never change.
static_assert(sizeof(weightmesh_tensor) == 64);
static_assert(WEIGHTMESH_CORRUPT == static_cast<int>(weightmesh::Outcome::kCorrupt));
static_assert(WEIGHTMESH_CANCELLED == static_cast<int>(weightmesh::Outcome::kCancelled));
static_assert(WEIGHTMESH_BF16 == static_cast<int>(weightmesh::WireFormat::kBf16));
static_assert(WEIGHTMESH_INT8 == static_cast<int>(weightmesh::WireFormat::kInt8));
static_assert(WEIGHTMESH_MOD8 == static_cast<int>(weightmesh::WireFormat::kMod8));
static_assert(WEIGHTMESH_MOD4 == static_cast<int>(weightmesh::WireFormat::kMod4));
static_assert(WEIGHTMESH_OVERLAP == static_cast<int>(weightmesh::attach::Mode::kOverlap));
static_assert(WEIGHTMESH_ASYNC == static_cast<int>(weightmesh::attach::Mode::kAsync));
static_assert(WEIGHTMESH_EXPONENTIAL ==
              static_cast<int>(weightmesh::attach::ScheduleKind::kExponential));

namespace {

constexpr char kDetachedMeanwhile[] =
    "the handle was detached while this call was under way: attach again, and use the new handle";

// Why the last call of this thread was not let in; empty if it was. Not kept in the handle, because
// another thread may be using the handle, or it may be gone.
struct Refusal {
  const weightmesh_handle* handle = nullptr;
  const char* message = nullptr;
};
constinit thread_local Refusal last_refusal;

// The text that weightmesh_message returned to this thread.
thread_local std::string shown_message;

weightmesh_status Refuse(weightmesh_status status, const weightmesh_handle* handle,
                         const char* message) {
  last_refusal = {handle, message};
  return status;
}

// Whether a call whose wait options.progress ended returns WEIGHTMESH_INTERRUPTED instead of
// `code`. Any other code says more than that.
bool InterruptReplaces(weightmesh_status code) {
  return code == WEIGHTMESH_OK || code == WEIGHTMESH_ALONE || code == WEIGHTMESH_START_TIMEOUT ||
         code == WEIGHTMESH_NO_CONSENSUS;
}

// Runs `call` on the handle or on its attachment, and ends the HandleCall. `waits_for` tells the
// trainer what the call may wait for. Keeps the message of a failure, and turns exceptions into
// WEIGHTMESH_RESOURCES.
template <typename Call>
weightmesh_status Run(client::HandleCall* entered, const char* waits_for, const Call& call) {
  last_refusal = {};
  client::Handle& handle = entered->handle();
  weightmesh_status code = WEIGHTMESH_RESOURCES;
  try {
    client::ProgressCaller& progress = handle.attachment.progress();
    progress.BeginCall(waits_for);
    client::Status status;
    if constexpr (std::is_invocable_v<Call, client::Handle*>) {
      status = call(&handle);
    } else {
      status = call(handle.attachment);
    }
    if (progress.has_ended_wait() && InterruptReplaces(status.code)) status = client::Interrupted();
    if (!status.ok()) handle.message.swap(status.message);
    code = status.code;
  } catch (const std::bad_alloc&) {
    try {
      handle.message = "out of memory: raise the memory limit of the trainer";
    } catch (const std::bad_alloc&) {
      handle.message.clear();
    }
  } catch (const std::exception& error) {
    handle.message = std::string("unexpected: ") + error.what();
  }
  if (entered->End()) return code;
  return Refuse(WEIGHTMESH_INVALID, entered->ticket(), kDetachedMeanwhile);
}

template <typename Call>
weightmesh_status Guarded(weightmesh_handle* handle, const char* waits_for, const Call& call) {
  client::HandleCall entered(handle);
  if (entered.refusal() != nullptr) {
    return Refuse(WEIGHTMESH_INVALID, handle, entered.refusal());
  }
  return Run(&entered, waits_for, call);
}

// The same for a call that fills in the struct `callers`, which may be null. `name` is for
// messages.
template <typename Result, typename Call>
weightmesh_status Filling(weightmesh_handle* handle, const char* waits_for, const char* name,
                          Result* callers, const Call& call) {
  return Guarded(handle, waits_for, [&](client::Attachment& attachment) {
    client::ResultStruct<Result> result(name, callers);
    return result.status().ok() ? call(attachment, result.get()) : result.status();
  });
}

// A call that publishes or mixes.
using RoundCall = client::Status (client::Attachment::*)(const weightmesh_weights*,
                                                         weightmesh_round*);

weightmesh_status RunRound(weightmesh_handle* handle, const char* waits_for, RoundCall call,
                           const weightmesh_weights* weights, weightmesh_round* result) {
  return Filling(handle, waits_for, "result", result,
                 [&](client::Attachment& attachment, weightmesh_round* round) {
                   return (attachment.*call)(weights, round);
                 });
}

constexpr char kForFounders[] = "waits until enough replicas have attached for the run to start";
constexpr char kForStart[] = "waits until the run starts, or for its newest weights";
constexpr char kForRun[] = "waits for the run and the newest weights of the other replicas";
constexpr char kForRound[] = "waits for the other replicas' weights of this round";
constexpr char kForAgreement[] = "waits until all replicas agree";
constexpr char kForReaders[] = "waits until no other replica reads this replica's weights";
constexpr char kForDaemon[] = "waits for the daemon";

// The first call of a new handle.
template <typename Call>
weightmesh_status Open(const char* waits_for, weightmesh_joined* joined, weightmesh_handle** handle,
                       const Call& call) {
  if (handle == nullptr) {
    return Refuse(WEIGHTMESH_INVALID, nullptr,
                  "handle is null: pass a pointer to a weightmesh_handle*");
  }
  *handle = nullptr;
  client::HandleCall opened = client::HandleCall::Open();
  if (opened.refusal() != nullptr) return Refuse(WEIGHTMESH_RESOURCES, nullptr, opened.refusal());
  *handle = opened.ticket();
  return Run(&opened, waits_for, [&](client::Handle* fresh) {
    client::ResultStruct<weightmesh_joined> result("joined", joined);
    return result.status().ok() ? call(fresh, result.get()) : result.status();
  });
}

weightmesh_status Enter(client::Entry entry, const char* waits_for,
                        const weightmesh_options* options, const weightmesh_tensor* tensors,
                        const weightmesh_weights* weights, weightmesh_joined* joined,
                        weightmesh_handle** handle) {
  return Open(waits_for, joined, handle, [&](client::Handle* fresh, weightmesh_joined* result) {
    return fresh->attachment.Enter(entry, options, tensors, weights, result);
  });
}

// As Filling, for a call of the handle's course.
template <typename Result, typename Call>
weightmesh_status OnCourse(weightmesh_handle* handle, const char* waits_for, const char* name,
                           Result* callers, const Call& call) {
  return Guarded(handle, waits_for, [&](client::Handle* entered) {
    client::ResultStruct<Result> result(name, callers);
    if (!result.status().ok()) return result.status();
    if (entered->course.has_value()) return call(*entered->course, result.get());
    return client::Invalid("the handle follows no course: make it by weightmesh_course_enter");
  });
}

}  // namespace

void client::SetPlanOf(weightmesh_handle* handle, uint64_t stop, uint64_t step, uint64_t run_steps,
                       uint64_t local_steps) {
  Guarded(handle, kForDaemon, [&](Attachment& attachment) {
    return attachment.SetPlan(stop, step, run_steps, local_steps);
  });
}

weightmesh_status client::FinishSyncOf(weightmesh_handle* handle, const SyncPlanner& planner,
                                       const weightmesh_weights* weights) {
  return Guarded(handle, kForDaemon,
                 [&](Attachment& attachment) { return FinishSync(planner, weights, &attachment); });
}

weightmesh_status client::RefuseWithoutHandle(Status status) {
  thread_local std::string message;
  message = std::move(status.message);
  return Refuse(status.code, nullptr, message.c_str());
}

weightmesh_status weightmesh_attach(const weightmesh_options* options,
                                    const weightmesh_tensor* tensors,
                                    const weightmesh_weights* weights, weightmesh_handle** handle) {
  return Enter(client::Entry::kFound, kForFounders, options, tensors, weights, nullptr, handle);
}

weightmesh_status weightmesh_join(const weightmesh_options* options,
                                  const weightmesh_tensor* tensors,
                                  const weightmesh_weights* weights, weightmesh_joined* joined,
                                  weightmesh_handle** handle) {
  return Enter(client::Entry::kJoin, kForRun, options, tensors, weights, joined, handle);
}

weightmesh_status weightmesh_enter(const weightmesh_options* options,
                                   const weightmesh_tensor* tensors,
                                   const weightmesh_weights* weights, weightmesh_joined* joined,
                                   weightmesh_handle** handle) {
  return Enter(client::Entry::kEither, kForStart, options, tensors, weights, joined, handle);
}

weightmesh_status weightmesh_enter_yielding(const weightmesh_options* options,
                                            const weightmesh_tensor* tensors,
                                            const weightmesh_weights* weights,
                                            weightmesh_joined* joined, weightmesh_handle** handle) {
  return Enter(client::Entry::kYielding, kForStart, options, tensors, weights, joined, handle);
}

weightmesh_status weightmesh_exchange(weightmesh_handle* handle, const weightmesh_weights* weights,
                                      weightmesh_round* result) {
  return RunRound(handle, kForRound, &client::Attachment::Exchange, weights, result);
}

weightmesh_status weightmesh_step(weightmesh_handle* handle, const weightmesh_weights* weights,
                                  weightmesh_round* result) {
  return RunRound(handle, kForRound, &client::Attachment::Step, weights, result);
}

weightmesh_status weightmesh_publish(weightmesh_handle* handle, const weightmesh_weights* weights,
                                     weightmesh_round* result) {
  return RunRound(handle, kForReaders, &client::Attachment::Publish, weights, result);
}

weightmesh_status weightmesh_mix(weightmesh_handle* handle, const weightmesh_weights* weights,
                                 weightmesh_round* result) {
  return RunRound(handle, kForRound, &client::Attachment::Mix, weights, result);
}

weightmesh_status weightmesh_set_streaming(weightmesh_handle* handle,
                                           const weightmesh_streaming* streaming) {
  return Guarded(handle, kForDaemon, [&](client::Attachment& attachment) {
    return attachment.SetStreaming(streaming);
  });
}

weightmesh_status weightmesh_reset_outer(weightmesh_handle* handle,
                                         const weightmesh_weights* weights) {
  return Guarded(handle, kForDaemon,
                 [&](client::Attachment& attachment) { return attachment.ResetOuter(weights); });
}

weightmesh_status weightmesh_serve(weightmesh_handle* handle, const weightmesh_weights* weights) {
  return Guarded(handle, kForDaemon,
                 [&](client::Attachment& attachment) { return attachment.Serve(weights); });
}

weightmesh_status weightmesh_read_global(weightmesh_handle* handle, uint64_t first, uint64_t count,
                                         float* to, int* is_worth_saving) {
  if (is_worth_saving != nullptr) *is_worth_saving = 0;
  return Guarded(handle, kForDaemon, [&](client::Attachment& attachment) {
    return attachment.ReadGlobal(first, count, to, is_worth_saving);
  });
}

weightmesh_status weightmesh_is_quantized(weightmesh_handle* handle, int* is_quantized) {
  if (is_quantized != nullptr) *is_quantized = 0;
  return Guarded(handle, kForDaemon, [&](client::Attachment& attachment) {
    return attachment.IsQuantized(is_quantized);
  });
}

weightmesh_status weightmesh_set_step(weightmesh_handle* handle, uint64_t step,
                                      const uint64_t* marks) {
  return Guarded(handle, kForDaemon,
                 [&](client::Attachment& attachment) { return attachment.SetStep(step, marks); });
}

weightmesh_status weightmesh_set_stop(weightmesh_handle* handle, uint64_t stop) {
  return Guarded(handle, kForDaemon,
                 [&](client::Attachment& attachment) { return attachment.SetStop(stop); });
}

weightmesh_status weightmesh_set_blob(weightmesh_handle* handle, const void* blob, size_t bytes) {
  return Guarded(handle, kForDaemon,
                 [&](client::Attachment& attachment) { return attachment.SetBlob(blob, bytes); });
}

weightmesh_status weightmesh_fetch_blob(weightmesh_handle* handle, const void** blob,
                                        size_t* bytes) {
  if (blob != nullptr) *blob = nullptr;
  if (bytes != nullptr) *bytes = 0;
  return Guarded(handle, kForDaemon, [&](client::Handle* entered) {
    client::Status status = entered->attachment.FetchBlob(blob, bytes);
    if (status.ok() && entered->course.has_value()) client::TakeRecord(blob, bytes);
    return status;
  });
}

weightmesh_status weightmesh_consensus(weightmesh_handle* handle, const weightmesh_weights* weights,
                                       double epsilon, uint64_t timeout_ms,
                                       weightmesh_agreement* result) {
  return Filling(
      handle, kForAgreement, "result", result,
      [&](client::Attachment& attachment, weightmesh_agreement* agreement) {
        return client::Consensus(&attachment).Run(weights, epsilon, timeout_ms, agreement);
      });
}

weightmesh_status weightmesh_course_enter(const weightmesh_course_options* course,
                                          const weightmesh_options* options,
                                          const weightmesh_tensor* tensors,
                                          const weightmesh_weights* weights,
                                          weightmesh_joined* joined, weightmesh_handle** handle) {
  return Open(kForStart, joined, handle, [&](client::Handle* fresh, weightmesh_joined* result) {
    client::Status status =
        fresh->course.emplace(&fresh->attachment).Enter(course, options, tensors, weights, result);
    if (!status.ok() && status.code != WEIGHTMESH_ALONE) fresh->course.reset();
    return status;
  });
}

weightmesh_status weightmesh_course_step(weightmesh_handle* handle,
                                         const weightmesh_weights* weights, uint64_t stop,
                                         weightmesh_round* result) {
  return OnCourse(handle, kForRound, "result", result,
                  [&](client::CourseCalls& course, weightmesh_round* round) {
                    return course.Step(weights, stop, round);
                  });
}

weightmesh_status weightmesh_course_consensus(weightmesh_handle* handle,
                                              const weightmesh_weights* weights, uint64_t stop,
                                              double epsilon, uint64_t timeout_ms,
                                              weightmesh_agreement* result) {
  return OnCourse(handle, kForAgreement, "result", result,
                  [&](client::CourseCalls& course, weightmesh_agreement* agreement) {
                    return course.Consensus(weights, stop, epsilon, timeout_ms, agreement);
                  });
}

weightmesh_status weightmesh_course_look(weightmesh_handle* handle, weightmesh_plan* plan,
                                         weightmesh_record* record) {
  return OnCourse(handle, kForDaemon, "plan", plan,
                  [&](client::CourseCalls& course, weightmesh_plan* known) {
                    client::ResultStruct<weightmesh_record> result("record", record);
                    *known = course.plan();
                    *result.get() = course.Record();
                    return result.status();
                  });
}

weightmesh_status weightmesh_course_request_stop(weightmesh_handle* handle) {
  return OnCourse(handle, kForDaemon, "plan", static_cast<weightmesh_plan*>(nullptr),
                  [](client::CourseCalls& course, weightmesh_plan*) {
                    course.RequestStop();
                    return client::Status{};
                  });
}

weightmesh_status weightmesh_poll_requests(weightmesh_handle* handle,
                                           weightmesh_requests* requests) {
  return Guarded(handle, kForDaemon, [&](client::Handle* entered) {
    if (requests == nullptr) return client::Invalid("requests is null: pass a weightmesh_requests");
    client::ResultStruct<weightmesh_requests> result("requests", requests);
    if (!result.status().ok()) return result.status();
    client::Status status = entered->attachment.operators().Poll(result.get());
    if (entered->course.has_value() && entered->course->should_stop()) {
      result.get()->stop = 1;
      result.get()->at_next_save = 0;
    }
    return status;
  });
}

weightmesh_status weightmesh_report_checkpoint(weightmesh_handle* handle, uint64_t request,
                                               uint64_t step, const char* path, const char* error) {
  return Guarded(handle, kForDaemon, [&](client::Attachment& attachment) {
    return attachment.operators().ReportCheckpoint(request, step, path, error);
  });
}

weightmesh_status weightmesh_report_resume_step(weightmesh_handle* handle, uint64_t step) {
  return Guarded(handle, kForDaemon, [&](client::Attachment& attachment) {
    return attachment.operators().ReportResumeStep(step);
  });
}

weightmesh_status weightmesh_tell(weightmesh_handle* handle, uint32_t fact, double value) {
  return Guarded(handle, kForDaemon, [&](client::Attachment& attachment) {
    return attachment.operators().Tell(fact, value);
  });
}

weightmesh_status weightmesh_data_seed(weightmesh_handle* handle, uint64_t* seed) {
  return Guarded(handle, kForDaemon,
                 [&](client::Attachment& attachment) { return attachment.DataSeed(seed); });
}

weightmesh_status weightmesh_report(weightmesh_handle* handle, const char* name, double value) {
  return Guarded(handle, kForDaemon,
                 [&](client::Attachment& attachment) { return attachment.Report(name, value); });
}

weightmesh_status weightmesh_reported(weightmesh_handle* handle, const char* name, double* mean,
                                      uint32_t* replicas) {
  if (mean != nullptr) *mean = std::numeric_limits<double>::quiet_NaN();
  if (replicas != nullptr) *replicas = 0;
  return Guarded(handle, kForDaemon, [&](client::Attachment& attachment) {
    return attachment.Reported(name, mean, replicas);
  });
}

weightmesh_status weightmesh_stats(weightmesh_handle* handle, weightmesh_totals* totals) {
  return Filling(handle, kForDaemon, "totals", totals,
                 [&](client::Attachment& attachment, weightmesh_totals* known) {
                   if (totals != nullptr) return attachment.Stats(known);
                   return client::Invalid("totals is null: pass a weightmesh_totals");
                 });
}

weightmesh_status weightmesh_leave(weightmesh_handle* handle) {
  return Guarded(handle, kForReaders,
                 [](client::Attachment& attachment) { return attachment.Leave(); });
}

weightmesh_status weightmesh_detach(weightmesh_handle* handle) {
  const char* const why_not = client::DetachHandle(handle);
  return why_not == nullptr ? WEIGHTMESH_OK : Refuse(WEIGHTMESH_INVALID, handle, why_not);
}

const char* weightmesh_message(const weightmesh_handle* handle) {
  if (last_refusal.message != nullptr && last_refusal.handle == handle) return last_refusal.message;
  client::HandleCall entered(handle);
  if (entered.refusal() != nullptr) return entered.refusal();
  try {
    shown_message = entered.handle().message;
  } catch (const std::bad_alloc&) {
    return "out of memory: raise the memory limit of the trainer";
  }
  return shown_message.c_str();
}
