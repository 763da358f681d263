// The functions of weightmesh.h for one replica.
#include "client/src/attachment.h"

#include <algorithm>
#include <bit>
#include <cstring>
#include <thread>
#include <utility>

#include "client/src/make_processor.h"
#include "proto/control_page.h"

namespace weightmesh::client {
namespace {

using attach::ReplyCode;

// A leave waits for the daemon's reply until round_deadline, and this much longer.
constexpr std::chrono::seconds kLeaveGrace{5};
// Pause between the daemon's death and the first try to join again, and between two tries. It is at
// least kRejoinPause times as long as the last try took, because a daemon that hangs must not delay
// the trainer in every round.
constexpr std::chrono::seconds kRejoinInterval{1};
constexpr int kRejoinPause = 10;
// Pause between the requests of a join, while the daemon does not know the run yet.
constexpr std::chrono::milliseconds kJoinRetry{200};

}  // namespace

Attachment::~Attachment() {
  if (link_.channel().in_child()) {
    // A forked child has neither the mappings nor the threads nor the GPU of its parent.
    arena_.Abandon();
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
  model_.arena = MakeArenaLayout(request.segment_bounds, model_.wire, request.slots,
                                 control_page::ControlPageBytes(rows), request.peers);
  model_.pieces = PieceMap(plan_.tensor_parameters, model_.arena, model_.wire);
  for (const attach::Tensor& tensor : request.tensors) {
    model_.is_statistic.push_back(tensor.kind == attach::TensorKind::kStatistic);
  }
  status = MakeProcessor(plan_, *weights, &model_, &processor_);
  if (status.ok()) status = processor_->Check(*weights);
  WeightsDigest digest;
  if (status.ok()) status = processor_->Digest(*weights, plan_.tensor_parameters, &digest);
  if (!status.ok()) return status;
  request.weights_digest_high = digest.high;
  request.weights_digest_low = digest.low;
  if (request.snapshot_memory == attach::SnapshotMemory::kCuda) {
    request.gpu_uuid = processor_->gpu_uuid();
  }
  arena_.Expect(model_.arena, processor_->mapper());
  return {};
}

Status Attachment::Enter(Entry entry, const weightmesh_options* options,
                         const weightmesh_tensor* tensors, const weightmesh_weights* given,
                         weightmesh_joined* joined) {
  begun_ = Clock::now();
  Weights weights;
  Status status = Prepare(options, tensors, given, &weights);
  if (status.ok()) {
    status = entry == Entry::kJoin ? JoinReplica() : FoundReplica(entry == Entry::kEither);
  }
  const bool copies = plan_.request.allow_different_init == WEIGHTMESH_COPY_FIRST;
  if (status.ok() && copies && plan_.request.joins == 0) status = CopyFirstWeights(weights);
  if (status.code == WEIGHTMESH_ALONE) {
    BecomeAlone(status.message);
  } else if (!status.ok()) {
    Refuse(status.message);
  }
  if (!status.ok()) return status;
  MakeRounds();
  if (plan_.request.joins != 0) status = CatchUp(weights, joined);
  if (status.ok()) {
    joined->replicas = arena_.page().view_replicas.load(std::memory_order_acquire);
    joined->founder = founder_;
  }
  return status;
}

void Attachment::Refuse(std::string why) {
  state_ = State::kRefused;
  why_ = std::move(why);
  link_.channel().Close();
}

void Attachment::MakeRounds() {
  const RoundSettings settings = {plan_.request.mode, static_cast<float>(plan_.request.alpha),
                                  plan_.request.start_round, id_,
                                  plan_.request.follows_progress != 0};
  rounds_ = std::make_unique<RoundDriver>(settings, &model_, &arena_, &link_, processor_.get());
  state_ = State::kAttached;
}

Status Attachment::FoundReplica(bool may_join) {
  attach::AttachReply reply;
  const Status status = AttachReplica(plan_, &link_, &arena_, &id_, &reply);
  founder_ = reply.founder;
  if (status.ok() && founder_ == 0 && plan_.request.allow_different_init == 2) {
    return Refused("weightmeshd at " + plan_.socket_path +
                   " is too old for allow_different_init = 2: update it, or start all replicas "
                   "with equal weights and leave the option 0");
  }
  if (!may_join || reply.code != ReplyCode::kTooLate) return status;
  link_.channel().Close();
  return JoinReplica();
}

Status Attachment::CopyFirstWeights(const Weights& weights) {
  ModelLayout layout;
  layout.arena = FirstCopyLayout(plan_.request.segment_bounds);
  layout.pieces = PieceMap(plan_.tensor_parameters, layout.arena, layout.wire);
  layout.is_statistic = model_.is_statistic;
  layout.marks_non_finite = false;
  MakeRounds();
  progress().TellLater("waits until all founders have the first weights");
  const Status status = rounds_->CopyFirstWeights(layout, weights, StartLimit());
  const bool must_join = rounds_->is_gone() && !link_.channel().in_child() && rounds_->is_cut_off();
  rounds_.reset();
  if (!must_join) return status;
  link_.channel().Close();
  return JoinReplica();
}

// The daemon may have started after the run, and may not know the run yet. So ask until the
// deadline.
Status Attachment::JoinReplica() {
  plan_.request.joins = 1;
  const Clock::time_point deadline = StartLimit().end();
  for (;;) {
    attach::AttachReply reply;
    Status status = AttachReplica(plan_, &link_, &arena_, &id_, &reply);
    const Clock::time_point now = Clock::now();
    if (status.code != WEIGHTMESH_START_TIMEOUT || now >= deadline) return status;
    link_.channel().Close();
    if (progress().EndsWait()) return Interrupted();
    std::this_thread::sleep_for(std::min<Clock::duration>(kJoinRetry, deadline - now));
  }
}

Status Attachment::CatchUp(const Weights& weights, weightmesh_joined* joined) {
  progress().TellLater("waits for the newest weights of the other replicas, to join them");
  const Status status = rounds_->CatchUp(weights, StartLimit(), &joined->round);
  if (status.ok()) {
    joined_blob_ = rounds_->blob();
    joined->blob = joined_blob_.empty() ? nullptr : joined_blob_.data();
    joined->blob_bytes = joined_blob_.size();
  } else if (rounds_->is_gone()) {
    LoseDaemon(status.message);
  } else {
    Refuse(status.message);
  }
  return status;
}

WaitLimit Attachment::StartLimit() const {
  return {begun_, std::chrono::milliseconds(plan_.request.start_timeout_ms),
          plan_.start_timeout_is_hard};
}

void Attachment::BecomeAlone(std::string why) {
  state_ = State::kAlone;
  why_ = std::move(why);
  link_.channel().Close();
}

void Attachment::LoseDaemon(std::string why) {
  const bool was_cut_off = rounds_->is_cut_off();
  BecomeAlone(std::move(why));
  AwaitDaemon(was_cut_off ? std::chrono::seconds(0) : kRejoinInterval);
}

void Attachment::AwaitDaemon(std::chrono::seconds pause) {
  awaits_daemon_ = plan_.rejoin_timeout_ms != WEIGHTMESH_NEVER_REJOIN;
  next_rejoin_ = Clock::now() + pause;
}

bool Attachment::Rejoin(const Weights& weights, weightmesh_round* result) {
  const Clock::time_point now = Clock::now();
  if (state_ != State::kAlone || !awaits_daemon_ || now < next_rejoin_) return false;
  AttachPlan plan = plan_;
  plan.request.joins = 1;
  plan.request.start_timeout_ms = plan.rejoin_timeout_ms;
  rounds_.reset();
  arena_.Unmap();
  attach::AttachReply reply;
  Status status = AttachReplica(plan, &link_, &arena_, &id_, &reply);
  if (status.ok()) {
    MakeRounds();
    scalar_names_.clear();
    uint64_t first_round = 0;
    const WaitLimit limit(now, std::chrono::milliseconds(plan.rejoin_timeout_ms),
                          plan.rejoin_timeout_is_hard);
    status = rounds_->CatchUp(weights, limit, &first_round);
    result->rejoined = rounds_->filled_in() ? 1 : 0;
    joined_blob_ = rounds_->blob();
    result->blob = joined_blob_.empty() ? nullptr : joined_blob_.data();
    result->blob_bytes = joined_blob_.size();
    if (status.ok() && !blob_.empty()) status = GiveBlob(&link_.channel(), blob_);
  }
  if (status.ok()) {
    awaits_daemon_ = false;
    return true;
  }
  BecomeAlone(status.message + "; the replica will try to join again");
  const Clock::time_point end = Clock::now();
  next_rejoin_ = end + std::max<Clock::duration>(kRejoinInterval, kRejoinPause * (end - now));
  return false;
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
  if (lockstep == waits) return {};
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
  AwaitDaemon(kRejoinInterval);  // after an upgrade it comes back
}

Status Attachment::PublishRound(const Weights& weights, RingDaemon ring, weightmesh_round* result) {
  Status status = rounds_->Publish(weights, ring, result);
  HandleFailure(status);
  if (!status.ok()) return status;
  totals_.last_round = rounds_->newest_published();
  ++(result->published != 0 ? totals_.rounds_published : totals_.publishes_skipped);
  return status;
}

Status Attachment::MixRound(const Weights& weights, weightmesh_round* result,
                            OpenPulls open_pulls) {
  Status status = rounds_->Mix(weights, open_pulls, result);
  HandleFailure(status);
  if (!status.ok()) return status;
  if (result->round != 0) ++totals_.rounds_mixed;
  for (uint32_t k = 0; k < WEIGHTMESH_OUTCOME_COUNT; ++k) totals_.pulls[k] += result->pulls[k];
  WarnOfShortfall(result);
  return status;
}

void Attachment::WarnOfShortfall(weightmesh_round* result) {
  const Shortfall shortfall = ShortfallOfWord(arena_.page().shortfall.load());
  if (std::exchange(warned_of_, shortfall.cause) == shortfall.cause) return;
  warning_ = DescribeShortfall(shortfall, model_.arena.peers * model_.arena.snapshot_bytes,
                               plan_.request.round_deadline_ms);
  if (!warning_.empty()) result->warning = warning_.c_str();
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
  if (rounds_->HasPendingRound()) status = MixRound(weights, result, OpenPulls::kLetRun);
  if (status.ok() && result->in_flight == 0)
    status = PublishRound(weights, RingDaemon::kNow, result);
  if (!RejoinsAtOnce(status, weights, result)) return status;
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
  Status status = EnterRound(given, &weights, result);
  // After joining again no round is pending.
  if (!status.ok() || result->rejoined != 0) return status;
  if (!rounds_->HasPendingRound()) {
    return Invalid("no published round is to be mixed: call weightmesh_publish first");
  }
  status = MixRound(weights, result);
  return RejoinsAtOnce(status, weights, result) ? Status{} : status;
}

Status Attachment::SetBlob(const void* blob, size_t bytes) {
  if (bytes > attach::kBlobBytesMax) {
    return Invalid("the blob has " + std::to_string(bytes) + " bytes: at most " +
                   std::to_string(attach::kBlobBytesMax) + "; keep what is larger elsewhere");
  }
  if (blob == nullptr && bytes > 0) return Invalid("blob is null: pass the bytes, or none");
  if (Status status = CheckAttached(); status.code == WEIGHTMESH_INVALID) return status;
  blob_.assign(static_cast<const char*>(blob), bytes);  // a new daemon needs it, too
  if (Status status = CheckAttached(); !status.ok()) return status;
  Status status = GiveBlob(&link_.channel(), blob_);
  if (!status.ok()) LoseDaemon(status.message);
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
  Status status = CheckAttached();
  if (status.ok()) {
    totals->replicas = arena_.page().view_replicas.load(std::memory_order_acquire);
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
