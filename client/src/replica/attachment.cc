// The functions of weightmesh.h for one replica.
#include "client/src/replica/attachment.h"

#include <algorithm>
#include <bit>
#include <cstring>
#include <numeric>
#include <utility>

#include "client/src/base/caller_struct.h"
#include "proto/printable_text.h"
#include "proto/run_scalars.h"

namespace weightmesh::client {
namespace {

// As zlib's crc32, which Python uses for Mesh.seed.
uint32_t Crc32(const std::string& text) {
  uint32_t crc = 0xffffffff;
  for (const char byte : text) {
    crc ^= static_cast<unsigned char>(byte);
    for (int bit = 0; bit < 8; ++bit) crc = (crc >> 1) ^ ((crc & 1) != 0 ? 0xedb88320 : 0);
  }
  return ~crc;
}

}  // namespace

Attachment::~Attachment() {
  if (session_.channel().in_child()) {
    // A forked child has neither the mappings nor the threads nor the GPU of its parent.
    session_.arena().Abandon();
    (void)weights_donor_.release();
    (void)state_donor_.release();
    (void)model_.engine.release();
    (void)model_.processor.release();
  } else if (participation_.is_attached()) {
    session_.link().Ring();  // for commands that were posted without a ring
  }
}

Status Attachment::Enter(Entry entry, const weightmesh_options* options,
                         const weightmesh_tensor* tensors, const weightmesh_weights* given,
                         weightmesh_joined* joined) {
  Weights weights;
  Status status = participation_.Enter(entry, options, tensors, given, &weights, joined);
  if (model_.flat != nullptr) {
    watches_.emplace(&model_, &session_);
    outer_step_.emplace(&plan_, model_.flat.get());
  }
  if (status.ok()) watches_->Reset(weights);
  if (plan_.counts_steps()) entry_step_ = model_.steps.own().step;
  return status;
}

// Python has the rank of a group in the place of the 0.
Status Attachment::DataSeed(uint64_t* seed) const {
  if (seed == nullptr) return Invalid("seed is null: pass the place for the result");
  if (Status status = participation_.CheckAttached(); status.code == WEIGHTMESH_INVALID)
    return status;
  const attach::AttachRequest& request = plan_.request;
  *seed = Crc32(request.run_id + " " + request.replica_name + " 0 " + std::to_string(entry_step_));
  return {};
}

Status Attachment::CheckRoundCall(const weightmesh_weights* given, Weights* weights) {
  if (participation_.is_attached()) {
    Status status = model_.TakeWeights(given, weights);
    if (!status.ok()) {
      participation_.HandleFailure(status);
      return status;
    }
  }
  return participation_.CheckAttached();
}

Status Attachment::EnterRound(const weightmesh_weights* given, Weights* weights,
                              weightmesh_round* result) {
  Status status = CheckRoundCall(given, weights);
  if (status.code != WEIGHTMESH_ALONE || !participation_.awaits_daemon()) return status;
  if (Status taken = model_.TakeWeights(given, weights); !taken.ok()) return taken;
  return participation_.Rejoin(*weights, result) ? Status{} : status;
}

Status Attachment::CheckMode(bool waits, const char* call) const {
  const bool lockstep = plan_.request.mode == attach::Mode::kLockstep;
  if (lockstep == waits || plan_.request.fragments != 0) return {};
  return Invalid(std::string(call) + " is for " +
                 (waits ? "mode lockstep" : "modes overlap and async") +
                 " and the replica attached with another: call " +
                 (waits ? "weightmesh_step" : "weightmesh_exchange") + ", or set options.mode");
}

Status Attachment::PublishRound(const Weights& weights, RingDaemon ring, weightmesh_round* result) {
  const EffortMeter::Call call(&operators_.meter(), result);
  watches_->BeforePublish(weights);
  Status status = rounds()->Publish(weights, ring, result);
  if (status.ok()) status = ServeJoiner(weights);
  participation_.HandleFailure(status);
  if (!status.ok()) return status;
  watches_->AfterPublish(weights, *rounds(), result);
  totals_.last_round = rounds()->newest_published();
  ++(result->published != 0 ? totals_.rounds_published : totals_.publishes_skipped);
  return status;
}

Status Attachment::MixRound(const Weights& weights, weightmesh_round* result,
                            OpenPulls open_pulls) {
  const EffortMeter::Call call(&operators_.meter(), result);
  watches_->BeforeMix(weights);
  (void)IsApart();  // the mix must know it
  Status status = rounds()->Mix(weights, open_pulls, result);
  participation_.HandleFailure(status);
  if (!status.ok()) return status;
  if (result->round != 0) ++totals_.rounds_mixed;
  for (uint32_t k = 0; k < WEIGHTMESH_OUTCOME_COUNT; ++k) totals_.pulls[k] += result->pulls[k];
  watches_->WarnLater(participation_.TakeWarning());
  watches_->AfterMix(weights, *rounds(), result);
  return status;
}

void Attachment::ReportRound() {
  operators_.ReportRound(plan_.counts_steps() ? model_.steps.own().step : totals_.last_round + 1);
}

Status Attachment::Leave() {
  operators_.ReportEffort();
  return participation_.Leave();
}

Status Attachment::Exchange(const weightmesh_weights* given, weightmesh_round* result) {
  const Status status = ExchangeOrRejoin(given, result);
  if (status.code != WEIGHTMESH_INVALID) outer_step_->NoteRound(*result);
  return status;
}

Status Attachment::FinishSync(const weightmesh_weights* given,
                              const std::optional<weightmesh_streaming>& settings, uint64_t step) {
  if (plan_.request.fragments != 0 || !outer_step_.has_value()) return {};
  Weights weights;
  Status status = model_.TakeWeights(given, &weights);
  if (status.ok()) status = outer_step_->Finish(weights, settings, step);
  while (const char* warning = outer_step_->TakeWarning()) watches_->WarnLater(warning);
  if (status.code == WEIGHTMESH_GPU_FAILED) participation_.HandleFailure(status);
  return status;
}

Status Attachment::ExchangeOrRejoin(const weightmesh_weights* given, weightmesh_round* result) {
  ReportRound();
  Weights weights;
  Status status = EnterRound(given, &weights, result);
  if (status.ok()) status = CheckMode(true, "weightmesh_exchange");
  if (!status.ok()) return status;
  if (rounds()->HasPendingRound()) {
    return Invalid("a published round is still to be mixed: call weightmesh_mix first");
  }
  status = ExchangeOnce(weights, result);
  return participation_.RejoinsAtOnce(status, weights, result) ? ExchangeOnce(weights, result)
                                                               : status;
}

Status Attachment::ExchangeOnce(const Weights& weights, weightmesh_round* result) {
  const weightmesh_round entered = *result;
  *result = {};
  result->rejoined = entered.rejoined;
  result->blob = entered.blob;
  result->blob_bytes = entered.blob_bytes;
  const Status status = PublishRound(weights, RingDaemon::kWithCollect, result);
  if (!rounds()->HasPendingRound() || status.code == WEIGHTMESH_GPU_FAILED) return status;
  const Status mixed = MixRound(weights, result);
  return status.ok() ? mixed : status;
}

Status Attachment::Step(const weightmesh_weights* given, weightmesh_round* result) {
  ReportRound();
  const weightmesh_streaming terms = std::exchange(next_step_, {});
  Weights weights;
  Status status = (terms.chosen & WEIGHTMESH_KEEP_ROUND) != 0 ? CheckRoundCall(given, &weights)
                                                              : TurnRound(given, &weights, result);
  if (!status.ok() || (terms.chosen & WEIGHTMESH_COUNT_STEP) == 0 || result->rejoined != 0)
    return status;
  return StepEngine(weights, terms, result);
}

// A mailbox closes with its session, and the next round finds out why.
Status Attachment::StepEngine(const Weights& weights, const weightmesh_streaming& terms,
                              weightmesh_round* result) {
  const EffortMeter::Call call(&operators_.meter(), result);
  const TrainingStep step = {.step = model_.steps.own().step,
                             .terms = terms,
                             .is_behind =
                                 [this] {
                                   return session_.page().mesh_newest_round.load() >
                                          rounds()->newest_published();
                                 },
                             .ends_wait = [this] { return progress().EndsWait(); }};
  StepFindings found;
  Status status = model_.engine->Step(weights, step, &found, result);
  if (found.anomaly != Anomaly::kNone) result->healed = 1;
  watches_->AfterStep(std::move(found), result);
  if (status.ok()) status = ServeJoiner(weights);
  participation_.HandleFailure(status);
  if (status.ok() || status.code == WEIGHTMESH_GPU_FAILED) return status;
  if ((terms.chosen & WEIGHTMESH_KEEP_ROUND) != 0 || session_.link().IsGone()) return {};
  participation_.LoseDaemon(status.message);
  return Alone(status.message);
}

Status Attachment::ReadGlobal(uint64_t first, uint64_t count, float* to, int* is_worth_saving) {
  if (Status status = participation_.CheckAttached(); status.code == WEIGHTMESH_INVALID)
    return status;
  const std::vector<uint64_t>& sizes = plan_.tensor_parameters;
  const uint64_t parameters = std::reduce(sizes.begin(), sizes.end());
  if (first > parameters || count > parameters - first || (count != 0 && to == nullptr)) {
    return Invalid("`to` is null, or the values end after the model: pass room for a part of its " +
                   std::to_string(parameters) + " parameters");
  }
  return model_.engine->ReadGlobal(first, {to, count}, is_worth_saving);
}

Status Attachment::IsQuantized(int* is_quantized) {
  if (is_quantized == nullptr) return Invalid("`is_quantized` is null: pass the address of an int");
  *is_quantized = model_.engine != nullptr && model_.engine->IsQuantized() ? 1 : 0;
  return {};
}

Status Attachment::TurnRound(const weightmesh_weights* given, Weights* taken,
                             weightmesh_round* result) {
  Status status = EnterRound(given, taken, result);
  const Weights& weights = *taken;
  if (status.ok()) status = CheckMode(false, "weightmesh_step");
  if (!status.ok()) return status;
  const OpenPulls open_pulls = plan_.request.fragments != 0 ? OpenPulls::kEnd : OpenPulls::kLetRun;
  if (rounds()->HasPendingRound()) status = MixRound(weights, result, open_pulls);
  if (status.ok() && result->in_flight == 0)
    status = PublishRound(weights, RingDaemon::kNow, result);
  if (!participation_.RejoinsAtOnce(status, weights, result)) return status;
  result->mixed = nullptr;  // it lay in the attachment that has ended
  return PublishRound(weights, RingDaemon::kNow, result);
}

Status Attachment::Publish(const weightmesh_weights* given, weightmesh_round* result) {
  ReportRound();
  Weights weights;
  if (Status status = CheckRoundCall(given, &weights); !status.ok()) return status;
  if (rounds()->HasPendingRound()) {
    return Invalid("a published round is still to be mixed: call weightmesh_mix first");
  }
  return PublishRound(weights, RingDaemon::kNow, result);
}

Status Attachment::Mix(const weightmesh_weights* given, weightmesh_round* result) {
  Weights weights;
  const bool was_alone = !participation_.is_attached();
  Status status = EnterRound(given, &weights, result);
  // After joining again no round is pending.
  if (!status.ok() || was_alone) return status;
  if (!rounds()->HasPendingRound()) {
    return Invalid("no published round is to be mixed: call weightmesh_publish first");
  }
  status = MixRound(weights, result);
  return participation_.RejoinsAtOnce(status, weights, result) ? Status{} : status;
}

Status Attachment::SetStep(uint64_t step, const uint64_t* marks) {
  if (Status status = participation_.CheckAttached(); status.code == WEIGHTMESH_INVALID)
    return status;
  if (!plan_.counts_steps())
    return Invalid("options.counts_steps is 0: attach with 1 to tell steps");
  if (step > kStepMax) return Invalid("step is " + std::to_string(step) + ": at most 2^61");
  StepRecord given{.step = step};
  if (marks != nullptr) std::copy_n(marks, kMarks, given.marks.begin());
  model_.steps.Set(given);
  return {};
}

Status Attachment::SetStop(uint64_t stop) {
  if (Status status = participation_.CheckAttached(); status.code == WEIGHTMESH_INVALID)
    return status;
  model_.steps.set_stop(stop);
  return {};
}

Status Attachment::SetPlan(uint64_t stop, uint64_t step, uint64_t run_steps, uint64_t local_steps) {
  Status status = SetStop(stop);
  if (status.ok()) operators_.ReportStep(step, run_steps, local_steps);
  return status;
}

Status Attachment::SetStreaming(const weightmesh_streaming* given) {
  if (Status status = participation_.CheckAttached(); status.code == WEIGHTMESH_INVALID)
    return status;
  if (given == nullptr) return Invalid("streaming is null: pass a weightmesh_streaming");
  if (plan_.request.fragments == 0) {
    return Invalid("options.fragments is 0: attach with fragments to have an outer step");
  }
  weightmesh_streaming settings;
  Status status = ReadStruct("streaming", given, &settings);
  if (status.ok()) status = model_.engine->Set(settings);
  if (status.ok()) next_step_ = settings;
  return status;
}

// A replica that is alone resets when it is back.
Status Attachment::ResetOuter(const weightmesh_weights* given) {
  Weights weights;
  Status status = CheckRoundCall(given, &weights);
  agreed_.reset();
  if (!status.ok()) return status;
  watches_->Reset(weights);
  outer_step_->Forget();
  status = model_.engine->Reset(weights);
  participation_.HandleFailure(status);
  return status;
}

Status Attachment::Serve(const weightmesh_weights* given) {
  Weights weights;
  Status status = CheckRoundCall(given, &weights);
  if (!status.ok()) return status;
  status = ServeJoiner(weights);
  participation_.HandleFailure(status);
  return status;
}

uint64_t Attachment::StateInvitation() const {
  return plan_.open_state != nullptr ? session_.step_page().invitation.load() : 0;
}

Status Attachment::ServeJoiner(const Weights& weights) {
  Status status = state_donor_->SendState(StateInvitation(), plan_);
  if (!status.ok()) watches_->WarnLater("a replica cannot join: " + status.message);
  return weights_donor_->SendWeights(session_.page().weights_invitation.load(), plan_, *model_.flat,
                                     weights);
}

Status Attachment::SetBlob(const void* blob, size_t bytes) {
  const size_t bytes_max = attach::kBlobBytesMax - blob_tail_.size();
  if (bytes > bytes_max) {
    return Invalid("the blob has " + std::to_string(bytes) + " bytes: at most " +
                   std::to_string(bytes_max) + "; keep what is larger elsewhere");
  }
  if (blob == nullptr && bytes > 0) return Invalid("blob is null: pass the bytes, or none");
  if (Status status = participation_.CheckAttached(); status.code == WEIGHTMESH_INVALID)
    return status;
  participation_.blob().assign(static_cast<const char*>(blob), bytes);
  participation_.blob() += blob_tail_;
  if (Status status = participation_.CheckAttached(); !status.ok()) return status;
  Status status = GiveBlob(&session_.channel(), participation_.blob());
  if (!status.ok()) participation_.LoseDaemon(status.message);
  return status;
}

Status Attachment::SetBlobTail(std::string tail) {
  std::string own = participation_.blob();
  own.resize(own.size() - std::min(own.size(), blob_tail_.size()));
  blob_tail_ = std::move(tail);
  return SetBlob(own.data(), own.size());
}

// A copy from a GPU comes after the work in the trainer's stream.
Status Attachment::AwaitTraining(const weightmesh_weights* given) {
  if (plan_.memory == WEIGHTMESH_HOST || !participation_.is_attached()) return {};
  Weights weights;
  if (Status status = CheckRoundCall(given, &weights); !status.ok()) return status;
  float first = 0;
  Status status = model_.flat->Read(weights, 0, {&first, 1});
  participation_.HandleFailure(status);
  return status;
}

Status Attachment::FetchBlob(const void** blob, size_t* bytes) {
  if (blob == nullptr || bytes == nullptr) {
    return Invalid("blob or bytes is null: pass the places for the result");
  }
  if (Status status = participation_.CheckAttached(); !status.ok()) return status;
  (void)session_.channel().HasHungUp();  // drops the reply to a call that was interrupted
  Status status = AskForBlob(&session_.channel(), &fetched_blob_);
  if (status.code == WEIGHTMESH_ALONE) participation_.LoseDaemon(status.message);
  *blob = fetched_blob_.empty() ? nullptr : fetched_blob_.data();
  *bytes = fetched_blob_.size();
  return status;
}

Status Attachment::Report(const char* name, double value) {
  // The messages do not repeat the name, so that a caller can warn once for each of them.
  if (name == nullptr || *name == '\0') return Invalid("the name is empty: name the metric");
  const size_t bytes = strnlen(name, control_page::kScalarNameBytesMax);
  if (bytes == control_page::kScalarNameBytesMax) {
    return Invalid("the name is longer than " +
                   std::to_string(control_page::kScalarNameBytesMax - 1) +
                   " bytes of UTF-8: shorten it");
  }
  if (!utf8::IsPrintable(name)) {
    return Invalid("the name has control or invisible characters, or is not UTF-8: rename it");
  }
  if (Status status = participation_.CheckAttached(); !status.ok()) return status;
  if (session_.page().scalar_count.load() == 0) scalar_names_.clear();  // a new session
  size_t index = 0;
  while (index < scalar_names_.size() && scalar_names_[index] != name) ++index;
  if (index == control_page::kScalarsMax) {
    return Invalid("a replica reports at most " + std::to_string(control_page::kScalarsMax) +
                   " metrics, and this one is new: report fewer");
  }
  control_page::ControlPage& page = session_.page();
  page.scalars[index].value_bits.store(std::bit_cast<uint64_t>(value), std::memory_order_relaxed);
  if (index == scalar_names_.size()) {
    std::memcpy(page.scalars[index].name, name, bytes + 1);
    scalar_names_.emplace_back(name);
    page.scalar_count.store(scalar_names_.size(), std::memory_order_release);
  }
  return {};
}

Status Attachment::Reported(const char* name, double* mean, uint32_t* replicas) {
  if (name == nullptr || mean == nullptr || replicas == nullptr) {
    return Invalid("name, mean or replicas is null: pass all three");
  }
  if (Status status = participation_.CheckAttached(); !status.ok()) return status;
  const auto found = control_page::RunScalarTable(&session_.page()).Find(name);
  if (found.replicas != 0) *mean = found.value;
  *replicas = found.replicas;
  return {};
}

bool Attachment::IsApart() {
  const control_page::ControlPage& page = session_.page();
  const bool is_apart = page.is_apart.load(std::memory_order_acquire) != 0;
  if (!plan_.counts_steps()) return is_apart;
  // A joiner is in no view before its first round.
  const bool is_uncounted = page.active_from.load() > page.mesh_newest_round.load() + 1;
  model_.steps.See(session_.step_page().lineage.load(),
                   std::max<uint64_t>(page.view_replicas.load() + (is_uncounted ? 1 : 0), 1),
                   is_apart);
  return model_.steps.is_apart();
}

Status Attachment::Stats(weightmesh_totals* totals) {
  *totals = totals_;
  if (plan_.counts_steps()) model_.steps.Describe(totals);
  Status status = participation_.CheckAttached();
  if (status.code != WEIGHTMESH_INVALID) model_.engine->Describe(totals);
  totals->is_apart = !status.ok() || IsApart() ? 1 : 0;
  if (!status.ok()) return status;
  totals->replicas = session_.page().view_replicas.load(std::memory_order_acquire);
  totals->is_awaited = weights_donor_->IsInvited(session_.page().weights_invitation.load()) ||
                       state_donor_->IsInvited(StateInvitation());
  if (plan_.counts_steps()) {
    totals->id = session_.id().low;
    totals->invitation = session_.step_page().invitation.load(std::memory_order_acquire);
  }
  return status;
}

}  // namespace weightmesh::client
