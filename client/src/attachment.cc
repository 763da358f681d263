// The functions of weightmesh.h for one replica.
#include "client/src/attachment.h"

#include <algorithm>
#include <bit>
#include <cstring>
#include <numeric>
#include <utility>

#include "client/src/caller_struct.h"
#include "client/src/make_processor.h"
#include "proto/control_page.h"

namespace weightmesh::client {
namespace {

// A leave waits for the daemon's reply until round_deadline, and this much longer.
constexpr std::chrono::seconds kLeaveGrace{5};

}  // namespace

Attachment::~Attachment() {
  if (link_.channel().in_child()) {
    // A forked child has neither the mappings nor the threads nor the GPU of its parent.
    arena_.Abandon();
    (void)sender_.release();
    (void)stream_.release();
    (void)processor_.release();
    return;
  }
  if (rounds_ != nullptr && state_ == State::kAttached) rounds_->RingForLast();
}

Status Attachment::Prepare(const weightmesh_options* options, const weightmesh_tensor* tensors,
                           const weightmesh_weights* given, Weights* weights) {
  Status status = MakeAttachPlan(options, tensors, given, &plan_, weights);
  if (!status.ok()) return status;
  progress().Set(plan_.progress, plan_.progress_context);
  progress().SetDetails([this] {
    return arena_.mapped() ? transfer_report_.Describe(arena_.page(), Clock::now()) : "";
  });
  attach::AttachRequest& request = plan_.request;
  model_.wire = request.wire;
  const size_t rows = request.peers * (request.segment_bounds.size() - 1);
  model_.arena =
      MakeArenaLayout(request.segment_bounds, model_.wire, request.slots,
                      control_page::ControlMemoryBytes(rows, plan_.counts_steps()), request.peers);
  status = PrepareArithmetic(*weights);
  WeightsDigest digest;
  if (status.ok()) status = processor_->Digest(*weights, plan_.tensor_parameters, &digest);
  if (!status.ok()) return status;
  request.weights_digest_high = digest.high;
  request.weights_digest_low = digest.low;
  if (request.snapshot_memory == attach::SnapshotMemory::kCuda) {
    request.gpu_uuid = processor_->gpu_uuid();
  }
  steps_.Give({.step = request.step});
  steps_.Continue(request.lineage, request.shared_step, plan_.shared_replicas);
  arena_.Expect(model_.arena, processor_->mapper());
  return {};
}

Status Attachment::PrepareArithmetic(const Weights& weights) {
  const uint64_t parameters =
      std::reduce(plan_.tensor_parameters.begin(), plan_.tensor_parameters.end());
  if (plan_.streams()) {
    whole_.arena = FirstCopyLayout(EqualSegmentBounds(parameters, model_.arena.segments.size()));
  }
  ModelLayout& layout = plan_.streams() ? whole_ : model_;
  layout.pieces = PieceMap(plan_.tensor_parameters, layout.arena, layout.wire);
  for (const attach::Tensor& tensor : plan_.request.tensors) {
    layout.is_statistic.push_back(tensor.kind == attach::TensorKind::kStatistic);
  }
  Status status = MakeProcessor(plan_, weights, &layout, &processor_);
  if (status.ok()) status = processor_->Check(weights);
  if (!status.ok()) return status;
  flat_ = std::make_unique<FlatWeights>(&plan_, processor_.get());
  if (model_.wire == WireFormat::kInt8) {
    rounding_watch_ =
        std::make_unique<RoundingWatch>(flat_.get(), std::max(plan_.request.fragments, 1u));
  }
  same_data_watch_ = std::make_unique<SameDataWatch>(
      SameDataTerms{model_.wire, plan_.request.alpha, std::max(plan_.request.fragments, 1u),
                    plan_.request.mode == attach::Mode::kLockstep});
  if (plan_.request.fragments == 0)
    turn_sampler_ = std::make_unique<TurnSampler>(plan_, flat_.get());
  if (!plan_.streams()) return {};
  stream_ = std::make_unique<FragmentStream>(plan_, model_.arena, flat_.get());
  return stream_->Prepare(processor_.get());
}

Status Attachment::CheckAttached() const {
  if (const_cast<DaemonLink&>(link_).channel().in_child()) {
    return Invalid(
        "this process is a fork of the one that attached the handle: attach again in the child, or "
        "leave the mesh to the parent");
  }
  switch (state_) {
    case State::kAttached:
      return {};
    case State::kAlone:
      return Alone(why_);
    case State::kNew:
    case State::kRefused:
      break;
  }
  return Invalid("the attach of this handle was refused (" + why_ +
                 "): detach it and attach again");
}

Status Attachment::TakeWeights(const weightmesh_weights* given, Weights* weights) {
  Status status = ReadWeights(given, &plan_, weights);
  return status.ok() ? processor_->Check(*weights) : status;
}

Status Attachment::CheckRoundCall(const weightmesh_weights* given, Weights* weights) {
  if (state_ == State::kAttached) {
    Status status = TakeWeights(given, weights);
    if (!status.ok()) {
      HandleFailure(status);
      return status;
    }
  }
  return CheckAttached();
}

Status Attachment::EnterRound(const weightmesh_weights* given, Weights* weights,
                              weightmesh_round* result) {
  Status status = CheckRoundCall(given, weights);
  if (status.code != WEIGHTMESH_ALONE || !awaits_daemon_) return status;
  if (Status taken = TakeWeights(given, weights); !taken.ok()) return taken;
  return Rejoin(*weights, result) ? Status{} : status;
}

Status Attachment::CheckMode(bool waits, const char* call) const {
  const bool lockstep = plan_.request.mode == attach::Mode::kLockstep;
  if (lockstep == waits || plan_.request.fragments != 0) return {};
  return Invalid(std::string(call) + " is for " +
                 (waits ? "mode lockstep" : "modes overlap and async") +
                 " and the replica attached with another: call " +
                 (waits ? "weightmesh_step" : "weightmesh_exchange") + ", or set options.mode");
}

void Attachment::HandleFailure(const Status& status) {
  if (rounds_->is_gone()) LoseDaemon(status.message);
  if (status.code == WEIGHTMESH_GPU_FAILED) BecomeAlone(status.message);
  if (status.code != WEIGHTMESH_DRAINED) return;
  (void)Leave();
  why_ = status.message;
  AwaitDaemon(/*at_once=*/false);  // after an upgrade it comes back
}

Status Attachment::PublishRound(const Weights& weights, RingDaemon ring, weightmesh_round* result) {
  if (rounding_watch_ != nullptr) WarnLater(rounding_watch_->Before(weights));
  if (turn_sampler() != nullptr) turn_sampler()->BeforePublish(weights);
  Status status = rounds_->Publish(weights, ring, result);
  if (status.ok()) status = ServeJoiner(weights);
  HandleFailure(status);
  if (!status.ok()) return status;
  if (rounding_watch_ != nullptr) rounding_watch_->After(weights, totals_.rounds_mixed);
  if (rounds_->ailment() != Ailment::kNone) WarnOfAilment(result);
  totals_.last_round = rounds_->newest_published();
  ++(result->published != 0 ? totals_.rounds_published : totals_.publishes_skipped);
  return status;
}

Status Attachment::MixRound(const Weights& weights, weightmesh_round* result,
                            OpenPulls open_pulls) {
  if (rounding_watch_ != nullptr) WarnLater(rounding_watch_->Before(weights));
  if (turn_sampler() != nullptr) turn_sampler()->BeforeMix(weights);
  (void)IsApart();  // the mix must know it
  Status status = rounds_->Mix(weights, open_pulls, result);
  HandleFailure(status);
  if (!status.ok()) return status;
  if (result->round != 0) ++totals_.rounds_mixed;
  for (uint32_t k = 0; k < WEIGHTMESH_OUTCOME_COUNT; ++k) totals_.pulls[k] += result->pulls[k];
  rounds_->ailment() == Ailment::kNone ? WarnOfShortfall(result) : WarnOfAilment(result);
  if (rounding_watch_ != nullptr) rounding_watch_->After(weights, totals_.rounds_mixed);
  if (turn_sampler() != nullptr && result->round != 0) turn_sampler()->AfterMix(weights);
  WatchData(weights, *result);
  WarnLater(processor_->TakeWarning());
  WarnOfWaiter(result);
  WarnOfUntold(result);
  return status;
}

Status Attachment::Exchange(const weightmesh_weights* given, weightmesh_round* result) {
  Weights weights;
  Status status = EnterRound(given, &weights, result);
  if (status.ok()) status = CheckMode(true, "weightmesh_exchange");
  if (!status.ok()) return status;
  if (rounds_->HasPendingRound()) {
    return Invalid("a published round is still to be mixed: call weightmesh_mix first");
  }
  status = ExchangeOnce(weights, result);
  return RejoinsAtOnce(status, weights, result) ? ExchangeOnce(weights, result) : status;
}

bool Attachment::RejoinsAtOnce(const Status& status, const Weights& weights,
                               weightmesh_round* result) {
  return status.code == WEIGHTMESH_ALONE && rounds_ != nullptr && rounds_->is_cut_off() &&
         Rejoin(weights, result);
}

Status Attachment::ExchangeOnce(const Weights& weights, weightmesh_round* result) {
  const weightmesh_round entered = *result;
  *result = {};
  result->rejoined = entered.rejoined;
  result->blob = entered.blob;
  result->blob_bytes = entered.blob_bytes;
  const Status status = PublishRound(weights, RingDaemon::kWithCollect, result);
  if (!rounds_->HasPendingRound() || status.code == WEIGHTMESH_GPU_FAILED) return status;
  const Status mixed = MixRound(weights, result);
  return status.ok() ? mixed : status;
}

Status Attachment::Step(const weightmesh_weights* given, weightmesh_round* result) {
  Weights weights;
  Status status = EnterRound(given, &weights, result);
  if (status.ok()) status = CheckMode(false, "weightmesh_step");
  if (!status.ok()) return status;
  const OpenPulls open_pulls = plan_.request.fragments != 0 ? OpenPulls::kEnd : OpenPulls::kLetRun;
  if (rounds_->HasPendingRound()) status = MixRound(weights, result, open_pulls);
  if (status.ok() && result->in_flight == 0)
    status = PublishRound(weights, RingDaemon::kNow, result);
  if (!RejoinsAtOnce(status, weights, result)) return status;
  result->mixed = nullptr;  // it lay in the attachment that has ended
  return PublishRound(weights, RingDaemon::kNow, result);
}

Status Attachment::Publish(const weightmesh_weights* given, weightmesh_round* result) {
  Weights weights;
  if (Status status = CheckRoundCall(given, &weights); !status.ok()) return status;
  if (rounds_->HasPendingRound()) {
    return Invalid("a published round is still to be mixed: call weightmesh_mix first");
  }
  return PublishRound(weights, RingDaemon::kNow, result);
}

Status Attachment::Mix(const weightmesh_weights* given, weightmesh_round* result) {
  Weights weights;
  const bool was_alone = state_ == State::kAlone;
  Status status = EnterRound(given, &weights, result);
  // After joining again no round is pending.
  if (!status.ok() || was_alone) return status;
  if (!rounds_->HasPendingRound()) {
    return Invalid("no published round is to be mixed: call weightmesh_publish first");
  }
  status = MixRound(weights, result);
  return RejoinsAtOnce(status, weights, result) ? Status{} : status;
}

Status Attachment::SetStep(uint64_t step, const uint64_t* marks) {
  if (Status status = CheckAttached(); status.code == WEIGHTMESH_INVALID) return status;
  if (!plan_.counts_steps())
    return Invalid("options.counts_steps is 0: attach with 1 to tell steps");
  if (step > kStepMax) return Invalid("step is " + std::to_string(step) + ": at most 2^61");
  StepRecord given{.step = step};
  if (marks != nullptr) std::copy_n(marks, kMarks, given.marks.begin());
  steps_.Give(given);
  return {};
}

Status Attachment::SetStreaming(const weightmesh_streaming* given) {
  if (Status status = CheckAttached(); status.code == WEIGHTMESH_INVALID) return status;
  if (given == nullptr) return Invalid("streaming is null: pass a weightmesh_streaming");
  if (plan_.request.fragments == 0) {
    return Invalid("options.fragments is 0: attach with fragments to have an outer step");
  }
  weightmesh_streaming settings;
  const Status status = ReadStruct("streaming", given, &settings);
  return status.ok() ? stream_->Set(settings) : status;
}

// A replica that is alone resets when it is back.
Status Attachment::ResetOuter(const weightmesh_weights* given) {
  Weights weights;
  Status status = CheckRoundCall(given, &weights);
  if (status.ok() && turn_sampler() != nullptr) turn_sampler()->Reset(weights);
  if (!status.ok() || stream_ == nullptr) return status;
  status = stream_->Reset(weights);
  HandleFailure(status);
  return status;
}

Status Attachment::Serve(const weightmesh_weights* given) {
  Weights weights;
  Status status = CheckRoundCall(given, &weights);
  if (!status.ok()) return status;
  status = ServeJoiner(weights);
  HandleFailure(status);
  return status;
}

Status Attachment::SetBlob(const void* blob, size_t bytes) {
  const size_t bytes_max = attach::kBlobBytesMax - blob_tail_.size();
  if (bytes > bytes_max) {
    return Invalid("the blob has " + std::to_string(bytes) + " bytes: at most " +
                   std::to_string(bytes_max) + "; keep what is larger elsewhere");
  }
  if (blob == nullptr && bytes > 0) return Invalid("blob is null: pass the bytes, or none");
  if (Status status = CheckAttached(); status.code == WEIGHTMESH_INVALID) return status;
  blob_.assign(static_cast<const char*>(blob), bytes);  // a new daemon needs it, too
  blob_ += blob_tail_;
  if (Status status = CheckAttached(); !status.ok()) return status;
  Status status = GiveBlob(&link_.channel(), blob_);
  if (!status.ok()) LoseDaemon(status.message);
  return status;
}

Status Attachment::SetBlobTail(std::string tail) {
  const std::string own = blob_.substr(0, blob_.size() - std::min(blob_.size(), blob_tail_.size()));
  blob_tail_ = std::move(tail);
  return SetBlob(own.data(), own.size());
}

// A copy from a GPU comes after the work in the trainer's stream.
Status Attachment::AwaitTraining(const weightmesh_weights* given) {
  if (plan_.memory == WEIGHTMESH_HOST || state_ != State::kAttached) return {};
  Weights weights;
  if (Status status = CheckRoundCall(given, &weights); !status.ok()) return status;
  float first = 0;
  Status status = flat_->Read(weights, 0, {&first, 1});
  HandleFailure(status);
  return status;
}

Status Attachment::FetchBlob(const void** blob, size_t* bytes) {
  if (blob == nullptr || bytes == nullptr) {
    return Invalid("blob or bytes is null: pass the places for the result");
  }
  if (Status status = CheckAttached(); !status.ok()) return status;
  (void)link_.channel().HasHungUp();  // drops the reply to a call that was interrupted
  Status status = AskForBlob(&link_.channel(), &fetched_blob_);
  if (status.code == WEIGHTMESH_ALONE) LoseDaemon(status.message);
  *blob = fetched_blob_.empty() ? nullptr : fetched_blob_.data();
  *bytes = fetched_blob_.size();
  return status;
}

Status Attachment::Report(const char* name, double value) {
  if (name == nullptr || *name == '\0') return Invalid("name is empty: name the scalar");
  const size_t bytes = strnlen(name, control_page::kScalarNameBytesMax);
  if (bytes == control_page::kScalarNameBytesMax) {
    return Invalid("the scalar's name is longer than " +
                   std::to_string(control_page::kScalarNameBytesMax - 1) + " bytes: shorten it");
  }
  for (size_t i = 0; i < bytes; ++i) {
    if (name[i] < 0x20 || name[i] > 0x7e) {
      return Invalid("the scalar's name holds byte " + std::to_string(name[i] & 0xff) +
                     " at index " + std::to_string(i) + ": use printable ASCII");
    }
  }
  if (Status status = CheckAttached(); !status.ok()) return status;
  size_t index = 0;
  while (index < scalar_names_.size() && scalar_names_[index] != name) ++index;
  if (index == control_page::kScalarsMax) {
    return Invalid("a replica reports at most " + std::to_string(control_page::kScalarsMax) +
                   " scalars, and this one is new: " + name);
  }
  control_page::ControlPage& page = arena_.page();
  page.scalars[index].value_bits.store(std::bit_cast<uint64_t>(value), std::memory_order_relaxed);
  if (index == scalar_names_.size()) {
    std::memcpy(page.scalars[index].name, name, bytes + 1);
    scalar_names_.emplace_back(name);
    page.scalar_count.store(scalar_names_.size(), std::memory_order_release);
  }
  return {};
}

Status Attachment::Stats(weightmesh_totals* totals) {
  *totals = totals_;
  if (plan_.counts_steps()) steps_.Describe(totals);
  Status status = CheckAttached();
  totals->is_apart = !status.ok() || IsApart() ? 1 : 0;
  if (!status.ok()) return status;
  totals->replicas = arena_.page().view_replicas.load(std::memory_order_acquire);
  totals->is_awaited = IsAwaited() ? 1 : 0;
  if (plan_.counts_steps()) {
    totals->id = id_.low;
    totals->invitation = arena_.step_page().invitation.load(std::memory_order_acquire);
  }
  return status;
}

Status Attachment::Leave() {
  awaits_daemon_ = false;
  if (Status status = CheckAttached(); !status.ok()) return status;
  rounds_->RingForLast();
  const Status status =
      LeaveMesh(&link_.channel(), arena_.page(),
                kLeaveGrace + std::chrono::milliseconds(plan_.request.round_deadline_ms));
  BecomeAlone("the replica has left the run: attach again to take part");
  return status;
}

}  // namespace weightmesh::client
