// How a replica gets into its run, loses it, and gets back. retry_policy.h decides when it tries.
#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <string_view>
#include <thread>
#include <utility>

#include "client/src/attachment.h"
#include "client/src/retry_policy.h"

namespace weightmesh::client {
namespace {

using attach::ReplyCode;

// The launcher says so if the job may have trained already. To begin alone would train a second
// model.
bool MustJoin() {
  const char* const value = std::getenv("WEIGHTMESH_MUST_JOIN");
  return value != nullptr && std::string_view(value) == "1";
}

}  // namespace

Status Attachment::Enter(Entry entry, const weightmesh_options* options,
                         const weightmesh_tensor* tensors, const weightmesh_weights* given,
                         weightmesh_joined* joined) {
  begun_ = Clock::now();
  Weights weights;
  Status status = Prepare(options, tensors, given, &weights);
  if (status.ok() && entry != Entry::kJoin && plan_.request.lineage != 0) {
    status = Invalid("options.lineage is set: it is for weightmesh_join");
  }
  if (status.ok()) status = EnterPatiently(entry, weights, joined);
  if (status.ok()) {
    plan_.request.outside_steps = 0;
    joined->replicas = arena_.page().view_replicas.load(std::memory_order_acquire);
    if (turn_sampler() != nullptr) turn_sampler()->Reset(weights);
  } else if (status.code != WEIGHTMESH_ALONE) {
    Refuse(status.message);
  } else {
    BecomeAlone(status.message);
    if (plan_.counts_steps() || rounds_ != nullptr) AwaitDaemon(/*at_once=*/false);
  }
  return status;
}

// The daemon may have started after the run, and may not know the run yet. The run may also end
// while the replica joins it. So try until the deadline.
Status Attachment::EnterPatiently(Entry entry, const Weights& weights, weightmesh_joined* joined) {
  const Clock::time_point deadline = StartLimit().end();
  const auto awaits_daemon = [this](const Status& status) {
    return status.code == WEIGHTMESH_ALONE && plan_.request.is_transfer == 0 &&
           plan_.request.lineage == 0 && MustJoin();
  };
  for (;;) {
    Try last;
    Status status;
    if (entry != Entry::kJoin) status = Found(weights, &last, joined);
    if (entry == Entry::kFoundOnly && !awaits_daemon(status)) return status;
    const bool is_late = last.reply == ReplyCode::kTooLate && entry == Entry::kEither;
    if (entry == Entry::kJoin || is_late ||
        (last.was_interrupted_by_run && entry != Entry::kFoundOnly)) {
      status = Join(plan_, weights, StartLimit(), &last, joined);
      if (entry == Entry::kFound || !plan_.counts_steps()) entry = Entry::kJoin;
    }
    const Clock::time_point now = Clock::now();
    const bool is_not_ready = last.reply == ReplyCode::kNoRun || awaits_daemon(status) ||
                              (last.was_interrupted_by_run && plan_.counts_steps());
    const bool name_may_come_free =
        last.reply == ReplyCode::kNameInUse && last.joins && plan_.counts_steps();
    if (status.ok() || !(is_not_ready || name_may_come_free)) return status;
    const NextTry next = DecideNextTry(
        is_not_ready ? WEIGHTMESH_RUN_NOT_READY : WEIGHTMESH_STALE_NEWS, {.elapsed = now - begun_});
    if (!next.again) return status;
    if (now >= deadline && (last.was_interrupted_by_run || awaits_daemon(status))) {
      return {WEIGHTMESH_START_TIMEOUT, "the join did not end in time: " + status.message};
    }
    if (now >= deadline) return status;
    if (last.reply == ReplyCode::kNoRun && plan_.counts_steps())
      progress().TellLater(status.message);
    if (awaits_daemon(status)) progress().TellLater("waits for the daemon of its launcher");
    if (!PauseBeforeRetry(next.pause, deadline)) return Interrupted();
  }
}

bool Attachment::PauseBeforeRetry(Clock::duration pause, Clock::time_point deadline) {
  link_.channel().Close();
  if (progress().EndsWait()) return false;
  std::this_thread::sleep_for(std::min(pause, deadline - Clock::now()));
  return true;
}

Status Attachment::Attach(const AttachPlan& plan, Try* last, attach::AttachReply* reply) {
  link_.channel().Close();
  rounds_.reset();
  arena_.Unmap();
  Status status = AttachReplica(plan, &link_, &arena_, &id_, reply);
  *last = {reply->code, plan.request.joins != 0};
  if (!status.ok()) return status;
  const RoundSettings settings = {plan_.request.mode,
                                  static_cast<float>(plan_.request.alpha),
                                  plan_.request.start_round,
                                  id_,
                                  plan_.request.follows_progress != 0,
                                  plan_.counts_steps() ? &steps_ : nullptr,
                                  stream_.get(),
                                  plan_.counts_steps() && plan_.request.is_transfer == 0,
                                  UsesSideRuns(),
                                  flat_.get()};
  rounds_ = std::make_unique<RoundDriver>(settings, &model_, &arena_, &link_, processor_.get());
  state_ = State::kAttached;
  steps_.Attach();
  scalar_names_.clear();
  return status;
}

bool Attachment::IsCutOff() {
  return rounds_ != nullptr && rounds_->is_gone() && !link_.channel().in_child() &&
         rounds_->is_cut_off();
}

Status Attachment::Found(const Weights& weights, Try* last, weightmesh_joined* joined) {
  attach::AttachReply reply;
  Status status = Attach(plan_, last, &reply);
  if (!status.ok()) return status;
  joined->founder = reply.founder;
  if (reply.founder == 0 && plan_.request.allow_different_init == 2) {
    return Refused("weightmeshd at " + plan_.socket_path +
                   " is too old for allow_different_init = 2: update it, or start all replicas "
                   "with equal weights and leave the option 0");
  }
  if (plan_.request.allow_different_init != WEIGHTMESH_COPY_FIRST && !plan_.counts_steps()) {
    return stream_ != nullptr ? stream_->Reset(weights) : status;
  }
  ModelLayout layout;
  if (stream_ == nullptr) {
    layout.arena = FirstCopyLayout(plan_.request.segment_bounds);
    layout.pieces = PieceMap(plan_.tensor_parameters, layout.arena, layout.wire);
    layout.is_statistic = model_.is_statistic;
    layout.marks_non_finite = false;
  }
  progress().TellLater("waits until all founders have the first weights");
  status = rounds_->CopyFirstWeights(layout, weights, StartLimit());
  last->was_interrupted_by_run = IsCutOff();
  if (status.ok() && stream_ != nullptr) {
    status = ShareFirstWeights(weights);
    last->was_interrupted_by_run = status.code == WEIGHTMESH_ALONE;
    if (status.ok()) status = stream_->Reset(weights);
  }
  if (status.ok() && plan_.counts_steps()) {
    const StepRecord first = ReadHeard(arena_.step_page());
    steps_.Take(first);
    joined->start_id = first.lineage;
  }
  return status;
}

Status Attachment::Join(AttachPlan plan, const Weights& weights, const WaitLimit& limit, Try* last,
                        weightmesh_joined* joined) {
  plan.request.joins = 1;
  attach::AttachReply reply;
  Status status = Attach(plan, last, &reply);
  if (!status.ok()) return status;
  if (plan_.prepare_join != nullptr && !rounds_->keeps_weights()) {
    status = AskForBlob(&link_.channel(), &joined_blob_);
    if (status.code == WEIGHTMESH_INTERRUPTED) return status;
    if (status.ok() &&
        plan_.prepare_join(joined_blob_.data(), joined_blob_.size(), plan_.progress_context) != 0) {
      last->was_interrupted_by_run = true;
      return Alone("the trainer has not got the state of the run from another replica");
    }
  }
  uint64_t first_round = 0;
  status = CatchUp(weights, limit, &first_round);
  last->was_interrupted_by_run = IsCutOff();
  if (!rounds_->filled_in())
    return status.ok() && stream_ != nullptr ? stream_->Reset(weights) : status;
  joined->round = first_round;
  joined_blob_ = rounds_->blob();
  joined->blob = joined_blob_.empty() ? nullptr : joined_blob_.data();
  joined->blob_bytes = joined_blob_.size();
  if (plan_.counts_steps()) {
    joined->rounds_before = first_round - std::min(first_round, steps_.own().round + 1);
    blob_.clear();  // it belongs to the weights that are gone
  }
  return status;
}

Status Attachment::CatchUp(const Weights& weights, WaitLimit limit, uint64_t* first_round) {
  limit.NoteProgress();
  std::vector<float> exact;
  if (UsesSideRuns() && !rounds_->keeps_weights()) {
    if (stream_ == nullptr) exact.resize(flat_->size());
    Status status = FetchExactWeights(stream_ == nullptr ? exact : stream_->stage(), &limit);
    if (!status.ok() && (stream_ != nullptr || status.code != WEIGHTMESH_START_TIMEOUT))
      return status;
    if (!status.ok()) {
      exact = std::vector<float>();
      WarnLater("this replica has joined with weights that the wire has rounded: " +
                status.message);
      limit.NoteProgress();
    }
  }
  progress().TellLater("waits for the newest weights of the other replicas, to join them");
  return rounds_->CatchUp(weights, *flat_, exact, limit, first_round);
}

WaitLimit Attachment::StartLimit() const {
  return {begun_, std::chrono::milliseconds(plan_.request.start_timeout_ms),
          plan_.start_timeout_is_hard};
}

void Attachment::Refuse(std::string why) {
  state_ = State::kRefused;
  why_ = std::move(why);
  link_.channel().Close();
}

void Attachment::BecomeAlone(std::string why) {
  state_ = State::kAlone;
  why_ = std::move(why);
  link_.channel().Close();
}

void Attachment::LoseDaemon(std::string why) {
  const bool was_cut_off = rounds_->is_cut_off();
  BecomeAlone(std::move(why));
  AwaitDaemon(/*at_once=*/was_cut_off);
}

void Attachment::AwaitDaemon(bool at_once) {
  awaits_daemon_ = plan_.rejoin_timeout_ms != WEIGHTMESH_NEVER_REJOIN;
  next_rejoin_ = Clock::now();
  if (!at_once) next_rejoin_ += DecideNextTry(WEIGHTMESH_STILL_ALONE, {}).pause;
}

bool Attachment::Rejoin(const Weights& weights, weightmesh_round* result) {
  const Clock::time_point begun = Clock::now();
  if (state_ != State::kAlone || !awaits_daemon_ || begun < next_rejoin_) return false;
  flat_->TouchUnfragmented(/*writes=*/true);
  AttachPlan plan = plan_;
  plan.request.start_timeout_ms = plan.rejoin_timeout_ms;
  if (plan.counts_steps()) steps_.DescribeReturn(&plan.request);
  const WaitLimit limit(begun, std::chrono::milliseconds(plan.rejoin_timeout_ms),
                        plan.rejoin_timeout_is_hard);
  // The daemon of a replica that was cut off is there, and only needs a moment.
  const bool insists = plan.counts_steps() && rounds_ != nullptr && rounds_->is_cut_off();
  weightmesh_joined joined = {};
  Status status;
  for (;;) {
    Try last;
    status = Join(plan, weights, limit, &last, &joined);
    const bool may_pass = last.reply == ReplyCode::kNoRun || last.reply == ReplyCode::kNameInUse ||
                          last.was_interrupted_by_run;
    if (status.ok() || !insists || !may_pass || limit.IsOver()) break;
    const NextTry next = DecideNextTry(WEIGHTMESH_STALE_NEWS, {.elapsed = Clock::now() - begun});
    if (!next.again || !PauseBeforeRetry(next.pause, limit.end())) break;
  }
  result->rejoined = rounds_ != nullptr && rounds_->filled_in() ? 1 : 0;
  if (status.ok() || result->rejoined != 0) plan_.request.outside_steps = 0;
  result->blob = joined.blob;
  result->blob_bytes = joined.blob_bytes;
  if (status.ok() && !blob_.empty()) status = GiveBlob(&link_.channel(), blob_);
  if (status.ok()) {
    awaits_daemon_ = false;
    return true;
  }
  BecomeAlone(status.message + "; the replica will try to join again");
  const Clock::time_point end = Clock::now();
  next_rejoin_ = end + DecideNextTry(WEIGHTMESH_STILL_ALONE, {.last_try = end - begun}).pause;
  return false;
}

}  // namespace weightmesh::client
